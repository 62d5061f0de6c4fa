package operator_test

import (
	"errors"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

func TestANodeThatRunsWithoutItsLogIsReplaced(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.lose(r.old)
		clustertest.LoseLog(r.old.Config.Memory)
		r.old.Start()
		virtualtime.Sleep(5 * time.Second)
		if err := r.old.Ready(); !errors.Is(err, node.ErrHeld) {
			t.Fatalf("the node reports %v", err)
		}
		spare := r.prepare("d")
		r.finish("join provision reshare remove backup")
		clustertest.CheckSignAt(t, spare, "k")
	})
}
