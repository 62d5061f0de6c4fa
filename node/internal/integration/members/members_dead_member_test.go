package members_test

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A missing member is logged, but does not fill the disk with messages.
func TestADeadMemberFillsNoLog(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.LockedBuffer{}
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Logger: slog.New(slog.NewTextHandler(log, nil))})
		c.Follower().Crash()
		before := strings.Count(string(log.Bytes()), "\n")
		virtualtime.Sleep(10 * time.Minute)
		text := string(log.Bytes())
		if lines := strings.Count(text, "\n") - before; lines > 100 {
			t.Errorf("%d lines in ten minutes", lines)
		}
		if !strings.Contains(text, "failed to heartbeat") || !strings.Contains(text, "omitted=") {
			t.Error("nothing says that a member is away")
		}
	})
}
