package ceremony_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// withoutAESKeys is a card that rejects every wrapped AES key.
type withoutAESKeys struct{ hsm.Device }

func (d withoutAESKeys) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error) {
	if a.Type == hsm.AES256 {
		return hsm.Object{}, &hsm.Error{Op: "unwrap", Err: hsm.ErrBadBlob}
	}
	return d.Device.Unwrap(ctx, slot, blob, a)
}

// startWithoutSpare starts a cluster of cards with scratch: memory, and rekeys it until the cards are to be erased.
func startWithoutSpare(t *testing.T, n int) *rekeying {
	r := startRekeying(t, n, nodetest.Options{})
	for _, m := range r.Members {
		m.Config.ScratchInMemory = true
		clustertest.MakeHardware(m)
	}
	r.keysWork()
	virtualtime.Sleep(15 * time.Second)
	r.stepWith(clustertest.CeremoniesOf(r.Leader().Node).OpenRekey, node.CeremonyOptions{AcceptOutage: n == 1})
	r.stepWith(func(ctx context.Context, options node.CeremonyOptions) (*node.CeremonyInfo, error) {
		return clustertest.CeremoniesOf(r.Leader().Node).OpenRewrap(ctx, dkek.NodeID{}, dkek.NodeID{}, options)
	}, node.CeremonyOptions{})
	return r
}

func TestASoleCardIsErasedAndRetiredOnlyAfterATestInMemory(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithoutSpare(t, 1)
		m, accepted := r.Members[0], node.CeremonyOptions{AcceptOutage: true}
		scratch := clustertest.ScratchOf(m.Node)
		works := scratch.NewMemoryDevice

		scratch.NewMemoryDevice = func() hsm.Device { return withoutAESKeys{works()} }
		id := clustertest.OpenProvision(t, m, accepted)
		r.Approve(id, 1)
		if row := clustertest.AwaitEnd(r.Cluster, id); row.Outcome == fsm.OutcomeSuccess || clustertest.DeviceKCV(t, m) != r.first {
			t.Fatalf("the card was erased, although a key does not come back: %s", row.Detail)
		}
		scratch.NewMemoryDevice = works
		r.stepWith(clustertest.CeremoniesOf(m.Node).OpenProvision, accepted)
		r.Eventually("the retirement is due", func() bool { return clustertest.RekeyStatus(r.Cluster).Step == api.RekeyRetire })

		scratch.NewMemoryDevice = func() hsm.Device { return withoutAESKeys{works()} }
		if row := clustertest.AwaitEnd(r.Cluster, clustertest.OpenRekeyStep(r.Cluster)); row.Outcome == fsm.OutcomeSuccess {
			t.Fatal("the former DKEK was retired, although a key does not come back")
		}
		scratch.NewMemoryDevice = works
		clustertest.RekeyStep(r.Cluster)
		proven, _ := m.View().ProvenSharing()
		clustertest.AwaitOnlyShares(r.Cluster, proven)
		r.keysWork()
	})
}

// An accepted outage ends when the card is reloaded. This one might not, because the other card already rejects a key.
func TestTheLastCardIsKeptIfAReloadedOneRejectsAKey(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startWithoutSpare(t, 2)
		first, last := r.Members[0], r.Members[1]
		first.Close()
		first.Config.Device.Device = clustertest.AsHardware{Device: withoutAESKeys{first.Device}}
		first.Start()
		virtualtime.Sleep(15 * time.Second)
		waiting := clustertest.OpenProvision(t, last, node.CeremonyOptions{AcceptOutage: true})
		r.stepWith(clustertest.CeremoniesOf(first.Node).OpenProvision, node.CeremonyOptions{})
		virtualtime.Sleep(15 * time.Second)

		r.Approve(waiting, 1)
		virtualtime.Sleep(15 * time.Second)
		if clustertest.DeviceKCV(t, last) != r.first {
			t.Fatal("the last card that has the key was erased")
		}
		clustertest.Deny(t, r.Cluster, waiting)
		_, err := clustertest.CeremoniesOf(last.Node).OpenProvision(t.Context(), node.CeremonyOptions{AcceptOutage: true})
		wantText(t, clustertest.WithHint(err), "last working device for 1 key version", "--accept-loss")
		r.keysWork()
	})
}
