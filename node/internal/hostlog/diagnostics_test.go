package hostlog

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// An entry with the program's tag is told from a command of a later version. Both are skipped, and
// the state is the same as without the explanation.
func TestAnEntryThatIsNoCommand(t *testing.T) {
	t.Parallel()
	command := initEntry(t)
	for name, c := range map[string]struct {
		entry []byte
		tag   bool
	}{
		"a letter before it":       {append([]byte("c"), command...), true},
		"the format's byte before": {append([]byte{fsm.EnvelopeFormat}, command...), true},
		"nothing":                  {nil, true},
		"a later kind":             {[]byte{fsm.EnvelopeFormat, 250, 0xa0}, false},
	} {
		r, plain := begunReplica(t, 1), fsm.New()
		plain.Apply(1, command)
		plain.Apply(2, c.entry)
		result, ok := r.Apply(2, c.entry).(fsm.Result)
		if !ok || result.Err == nil || (result.Err == ErrNotCommand) != c.tag {
			t.Errorf("%s: %v", name, result.Err)
		}
		if r.state.State().Digest() != plain.State().Digest() {
			t.Errorf("%s: the state differs", name)
		}
	}
}

// A node that is open, and whose program gives it no log, says so in its own log.
func TestANodeWithoutALogSaysSo(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var said bytes.Buffer
		l, err := Open(Config{
			ID: "a", Name: "a", Replica: NewReplica(), AppliedFile: &replog.AppliedIndexFile{},
			Files: &datadir.Memory{}, Logger: slog.New(slog.NewTextHandler(&said, nil)),
			Fatal: func(error) {},
		})
		if err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(AttachTimeout + time.Second)
		if err := l.Close(t.Context()); err != nil {
			t.Error(err)
		}
		if !strings.Contains(said.String(), "Replica.Attach") {
			t.Errorf("it says %q", said.String())
		}
	})
}
