package operator_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// pickyCard is a card that rejects wrapped AES keys while rejects is true.
type pickyCard struct {
	hsm.Device
	rejects *atomic.Bool
}

func (c pickyCard) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error) {
	if a.Type == hsm.AES256 && c.rejects.Load() {
		return hsm.Object{}, &hsm.Error{Op: "unwrap", Err: hsm.ErrBadBlob}
	}
	return c.Device.Unwrap(ctx, slot, blob, a)
}

// cardsWithoutSpare is a cluster of emulated cards with scratch: memory. Its change is a rekey with an escrow.
type cardsWithoutSpare struct {
	*replacing
	rejectsAES atomic.Bool
}

func withCardsWithoutSpare(t *testing.T, n int, test func(*testing.T, *cardsWithoutSpare)) {
	inBubble(t, func(t *testing.T) {
		r := new(cardsWithoutSpare)
		f := clustertest.Start(t, n, nodetest.Options{
			Plug: func(int) nodetest.Opener {
				open := newCurveCard(t)
				return func(ctx context.Context) (hsm.Device, error) {
					card, err := open(ctx)
					return pickyCard{card, &r.rejectsAES}, err
				}
			},
			Configure: func(m *nodetest.Member) { m.Config.ScratchInMemory = true },
		})
		r.replacing = withOneApprover(t, f.Cluster)
		clustertest.MakeKey(t, r.old, "k")
		_, err := r.old.CreateKey(t.Context(), node.KeySpec{Name: "aes", Type: hsm.AES256})
		must(t, err)
		clustertest.AwaitCopies(t, r.Cluster, r.old, n, "k", "aes")
		r.change = &clusterChange{Rekey: true, Escrow: []api.EscrowPerson{r.owner}}
		test(t, r)
	})
}

// rekey runs r.change with the author's escrow key.
func (r *cardsWithoutSpare) rekey() error { return r.followWithKey(r.t.Context(), nil) }

// rekeyAndRetire checks that the keys work at every member after both plans.
func (r *cardsWithoutSpare) rekeyAndRetire() {
	must(r.t, r.rekey())
	must(r.t, r.runAlone(clusterChange{Retire: true}))
	r.wantRekeyAt(api.RekeyDone)
	proven, _ := r.old.View().ProvenSharing()
	clustertest.AwaitOnlyShares(r.Cluster, proven)
	clustertest.AwaitCopies(r.t, r.Cluster, r.old, len(r.Members), "k", "aes")
	for _, m := range r.Members {
		clustertest.CheckSignAt(r.t, m, "k")
	}
}

func TestThreeCardsReplaceTheDKEKWithoutASpare(t *testing.T) {
	withCardsWithoutSpare(t, 3, func(t *testing.T, r *cardsWithoutSpare) {
		p := r.wantPlan(rekeySteps)
		const exposure = "the new DKEK is combined, and every key is decrypted, in the memory of node-0, node-1, node-2 (scratch: memory)"
		if !slices.ContainsFunc(p.Lines, func(l operator.Line) bool { return l.Text == exposure }) {
			t.Errorf("the review does not name the hosts that see the keys: %v", p.Lines)
		}
		r.wantStopped(r.runAlone(*r.change), operator.GuardEscrow) // without the escrow key
		r.wantRekeyAt(api.RekeyDone)
		r.rekeyAndRetire()
	})
}

func TestASoleCardReplacesTheDKEKWithoutASpare(t *testing.T) {
	withCardsWithoutSpare(t, 1, func(t *testing.T, r *cardsWithoutSpare) {
		r.wantRefusal(r.change, "--accept-outage")
		r.change.AcceptOutage = true
		r.rekeyAndRetire()
	})
}

func TestARekeyStopsIfTheFirstCardRejectsAKey(t *testing.T) {
	withCardsWithoutSpare(t, 3, func(t *testing.T, r *cardsWithoutSpare) {
		r.change.AcceptOutage = true // which must not matter
		r.rejectsAES.Store(true)
		for range 2 {
			wantText(t, r.rekey(), "node-0 has the new DKEK but could not load 1 key version")
		}
		virtualtime.Sleep(time.Minute)
		if left := clustertest.RekeyStatus(r.Cluster).NotRefilled; len(left) != 2 {
			t.Errorf("only %q still have the former DKEK", left)
		}
	})
}

func TestARekeyWaitsIfTheFirstCardStopsResponding(t *testing.T) {
	withCardsWithoutSpare(t, 3, func(t *testing.T, r *cardsWithoutSpare) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
		defer cancel()
		r.wantPlan(rekeySteps)
		lost, progress := false, ""
		err := r.followWithKey(ctx, func(done int, detail string) {
			const firstRefill = 5
			if progress += detail + "\n"; done == firstRefill && !lost {
				lost = true
				r.lose(r.old)
			}
		})
		if err == nil || !strings.Contains(progress, "nodectl cluster remove node-0") {
			t.Errorf("the plan ends with %v, after:\n%s", err, progress)
		}
		r.old.Start()
		virtualtime.Sleep(15 * time.Second)
		if left := clustertest.RekeyStatus(r.Cluster).NotRefilled; len(left) != 2 {
			t.Errorf("only %q still have the former DKEK", left)
		}
		must(t, r.rekey())
	})
}

// Release 0.8.0 accepts scratch: memory, but would erase its card without testing the keys.
func TestARekeyWithoutASpareRequiresCommandVersion15(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		f := clustertest.Start(t, 2, nodetest.Options{
			Plug: func(int) nodetest.Opener { return newCurveCard(t) },
			Configure: func(m *nodetest.Member) {
				m.Config.ScratchInMemory = true
				m.Config.Memory.ReadUpTo(fsm.PlainReasonSince - 1)
			},
		})
		check, err := withOneApprover(t, f.Cluster).as(0).CheckRekey(t.Context(), clusterChange{Rekey: true})
		must(t, err)
		wantMatch(t, fmt.Sprint(check.Obstacles), "nodectl cluster upgrade, or configure a spare")
	})
}
