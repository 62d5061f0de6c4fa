package ceremony_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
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
		if _, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{Holders: three}); !errors.Is(err, fsm.BadRequest) {
			t.Errorf("a reshare to fewer holders than the raised threshold: %v", err)
		}
		if _, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{Holders: three[:1]}); !errors.Is(err,
			fsm.BadRequest) {
			t.Errorf("a reshare to one holder, who would have the whole DKEK: %v", err)
		}
		wantThreshold(node.CeremonyOptions{Threshold: 3}, 3)
		wantThreshold(node.CeremonyOptions{Holders: three}, 2) // a majority follows the holders
	})
}

func TestAReshareDoesNotWidenTheHoldersUnasked(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		c.Add()
		clustertest.Reshare(t, c, node.CeremonyOptions{})
		if holders := clustertest.AwaitProven(t, c, 2).Plan.Holders; len(holders) != 4 {
			t.Fatalf("a new member gets no share by default: %v", holders)
		}

		var all []dkek.NodeID
		for _, m := range c.Members {
			all = append(all, m.ID())
		}
		clustertest.Reshare(t, c, node.CeremonyOptions{Holders: all[:3]})
		clustertest.AwaitProven(t, c, 3)
		_, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{})
		if !errors.Is(err, &api.Error{Code: api.CodeBadRequest}) {
			t.Fatalf("a reshare without holders: %v", err)
		}
		clustertest.Reshare(t, c, node.CeremonyOptions{Holders: all})
		clustertest.AwaitProven(t, c, 4)
	})
}
