package ceremony_test

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A writer that is not a dealer proposes nothing itself, and the dealers are not fenced.
func TestAFencedNodeReturnsNoEscrowFile(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 5, nodetest.Options{Operators: 2, Approvals: 2})
		names := []string{"alice", "bob", "carol", "dave", "erin"}
		id := openEscrow(t, c.Leader(), newKeepers(t, names, c.Members...), node.CeremonyOptions{Threshold: 2})
		c.Approve(id, 2)
		busy := append(dealersOf(c, id), c.Leader())
		i := slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return !slices.Contains(busy, m) })
		_, writer := escrowFile(c, id, names[i])
		clustertest.Must(t, clustertest.LocalOf(writer.Node).Fence())
		if file, err := clustertest.CeremoniesOf(writer.Node).BuildEscrowFile(t.Context(), clustertest.Self(writer.Node), id, names[i]); !errors.Is(err,
			local.ErrFenced) {
			t.Errorf("got %d bytes and the error %v, want ErrFenced", len(file), err)
		}
	})
}
