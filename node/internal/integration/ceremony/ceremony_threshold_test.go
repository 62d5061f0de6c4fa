package ceremony_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestAReshareKeepsARaisedThreshold(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 4, nodetest.Options{})
		epoch := uint64(1)
		wantThreshold := func(options node.CeremonyOptions, want int) {
			t.Helper()
			clustertest.Reshare(t, c, options)
			epoch++
			if got := clustertest.AwaitProven(t, c, epoch).Plan.Threshold; got != want {
				t.Fatalf("with %+v, the threshold is %d, want %d", options, got, want)
			}
		}
		three := []dkek.NodeID{c.Members[0].ID(), c.Members[1].ID(), c.Members[2].ID()}

		wantThreshold(node.CeremonyOptions{Threshold: 4}, 4)
		wantThreshold(node.CeremonyOptions{}, 4)
		if _, err := c.Leader().OpenReshare(t.Context(), node.CeremonyOptions{Holders: three}); !errors.Is(err, fsm.BadRequest) {
			t.Errorf("a reshare to fewer holders than the raised threshold: %v", err)
		}
		wantThreshold(node.CeremonyOptions{Threshold: 3}, 3)
		wantThreshold(node.CeremonyOptions{Holders: three}, 2) // a majority follows the holders
	})
}
