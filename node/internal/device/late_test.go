package device

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/virtualtime"
)

func TestKeysWaitWhileOthersAreMade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l newVersions
		n := uint64(0)
		made := func() {
			n++
			l.add([]fsm.VersionRef{{N: n}}, 0)
		}
		loads := func(when string, want int) {
			t.Helper()
			if refs, _ := l.take(); len(refs) != want {
				t.Errorf("%s: %d versions may be loaded, want %d", when, len(refs), want)
			}
		}
		made()
		loads("a single key", 1)
		made()
		made()
		loads("more keys", 0)
		if p := l.count(Progress{Total: 5, Done: 5}); p.Total != 7 || p.Done != 5 {
			t.Errorf("progress: %+v", p)
		}
		virtualtime.Sleep(createsPause)
		loads("a pause", 2)

		made()
		loads("a single key again", 1)
		before := n
		for began := time.Now(); time.Since(began) < maxLate; virtualtime.Sleep(createsPause / 2) {
			made()
			loads("keys are being made", 0)
		}
		loads("the first of them is late", int(n-before))
		made()
		loads("the next one", 0)
	})
}
