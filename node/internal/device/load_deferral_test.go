package device

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

func TestKeysWaitWhileOthersAreMade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var keys loadDeferral
		waiting := false
		made := func() { keys.recordCreated(1, waiting); waiting = true }
		loads := func(when string, want bool) {
			t.Helper()
			if waiting = keys.remaining() > 0; waiting == want {
				t.Errorf("%s: the versions wait for %v", when, keys.remaining())
			}
		}
		made()
		loads("a single key", true)
		made()
		made()
		loads("more keys", false)
		virtualtime.Sleep(creationQuietPeriod)
		loads("a pause", true)

		made()
		loads("a single key again", true)
		for began := time.Now(); time.Since(began) < maxLoadDeferral; virtualtime.Sleep(creationQuietPeriod / 2) {
			made()
			loads("keys are being made", false)
		}
		loads("the first of them is late", true)
		made()
		loads("the next one", false)
	})
}
