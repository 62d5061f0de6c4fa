package ceremony_test

import (
	"bytes"
	"context"
	"crypto/x509"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// sameValue is a scratch device that reports the check value of another DKEK than its own.
type sameValue struct {
	*scratchCard
	kcv dkek.KCV
}

func (s sameValue) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	status, err := s.scratchCard.DKEK(ctx)
	status.KCV = hsm.KCV(s.kcv)
	return status, err
}

// plugScratch restarts every member with its own scratch card.
func plugScratch(c *nodetest.Cluster, as func(*scratchCard) hsm.Device) {
	for _, m := range c.Members {
		card := newScratchCard()
		m.Crash()
		m.Config.OpenScratch = func(ctx context.Context) (hsm.Token, error) {
			token, err := card.open(ctx)
			token.Device = as(card)
			return token, err
		}
		m.Start()
	}
}

// typeAnything opens a reshare from files, and enters random shares at two nodes. Neither
// node can see that they are wrong.
func typeAnything(t *testing.T, c *nodetest.Cluster) *fsm.Ceremony {
	t.Helper()
	return typeTwo(t, c, secret.Random(dkek.Size), secret.Random(dkek.Size))
}

func typeTwo(t *testing.T, c *nodetest.Cluster, a, b *dkek.Secret) *fsm.Ceremony {
	t.Helper()
	id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(c.Members[0], 1), clustertest.ImportPart(c.Members[1], 1))
	c.Approve(id, 1)
	clustertest.EnterShares(c, c.Members[0], a)
	clustertest.EnterShares(c, c.Members[1], b)
	return clustertest.AwaitEnd(c, id)
}

// makeUp lets a dishonest member commit keys with a blob and public half of its own
// choice. They come before all others in the state's order.
func makeUp(t *testing.T, liar *nodetest.Member, count int, change func(*fsm.Material)) {
	t.Helper()
	clustertest.MakeKey(t, liar, "model")
	key, _ := liar.View().Key("model")
	version, _ := liar.View().Version(key.ID, 1)
	for i := range count {
		material := version.Material
		material.Blob = bytes.Clone(material.Blob)
		change(&material)
		if err := proposeUnder(t.Context(), liar.Node, fsm.RequestID{15: byte(i + 1)}, &fsm.KeyCreate{
			Name: fmt.Sprintf("made-up-%d", i), Type: key.Type, Usage: key.Usage, Policy: key.Policy, Material: material,
		}); err != nil {
			t.Fatal(err)
		}
	}
}

// damaged makes a blob that no device can unwrap.
func damaged(m *fsm.Material) { m.Blob[len(m.Blob)-1] ^= 1 }

// Keys that a member made up do not make the right share files suspect, whether or not
// the nodes' own devices can tell which keys are good.
func TestMadeUpKeysAndAReshareFromFiles(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, blank := range map[string]bool{"devices with the DKEK": false, "blank devices": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				clustertest.MakeKey(t, c.Leader(), "k")
				shares := exported(t, c)
				makeUp(t, c.Follower(), 20, damaged)
				for _, m := range c.Members {
					if blank {
						clustertest.BlankDevice(c, m)
					}
				}
				id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(c.Members[0], 2))
				c.Approve(id, 1)
				clustertest.EnterShares(c, c.Members[0], shares...)
				c.Done(id)
			})
		})
	}
}

// They do not make another DKEK acceptable either: keys that were wrapped under it come
// back in the scratch device, but not in the node's own.
func TestMadeUpKeysOfAnotherDKEKWithItsCheckValue(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		a, b := secret.Random(dkek.Size), secret.Random(dkek.Size)
		other := newScratchCard()
		other.initialise(t, "other", 2)
		if err := other.Login(t.Context(), hsm.NewSecret([]byte("731945"))); err != nil {
			t.Fatal(err)
		}
		for _, share := range []*dkek.Secret{a, b} {
			if _, err := other.ImportShare(t.Context(), share); err != nil {
				t.Fatal(err)
			}
		}
		object, err := other.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
		if err != nil {
			t.Fatal(err)
		}
		blob, err := other.Wrap(t.Context(), 1, "")
		if err != nil {
			t.Fatal(err)
		}
		public, err := x509.MarshalPKIXPublicKey(object.Public)
		if err != nil {
			t.Fatal(err)
		}
		makeUp(t, c.Follower(), 20, func(m *fsm.Material) { m.Blob, m.Public = blob, public })
		before, _ := c.Leader().View().ProvenSharing()
		plugScratch(c, func(card *scratchCard) hsm.Device { return sameValue{card, before.KCV} })
		if row := typeTwo(t, c, a, b); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "no key could be restored") {
			t.Errorf("%s: %s", row.Outcome, row.Detail)
		}
		if now, _ := c.Leader().View().ProvenSharing(); now.Ref() != before.Ref() {
			t.Error("another DKEK is in force")
		}
	})
}

// A drill of the sharing in force is meant to find such a key, and fails. A drill that
// proves a staged sharing names the key, and succeeds.
func TestAMadeUpKeyInDrills(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		for _, m := range c.Members {
			clustertest.MakeHardware(m)
		}
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeUnproven {
			t.Fatal(row.Outcome, row.Detail)
		}
		makeUp(t, c.Follower(), 1, damaged)
		plugScratch(c, func(card *scratchCard) hsm.Device { return card })
		staged, _ := c.Leader().View().Sharing(2, 1)
		drill := func(m *nodetest.Member, sharing fsm.SharingRef, want fsm.Outcome) {
			opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID(), Sharing: sharing})
			if err != nil {
				t.Fatal(err)
			}
			c.Approve(opened.ID, 1)
			row := clustertest.AwaitEnd(c, opened.ID)
			if row.Outcome != want || !strings.HasPrefix(row.Detail, "2 of 3 sampled keys proven; what does not come back: made-up-0@1: ") {
				t.Errorf("%s: %s", row.Outcome, row.Detail)
			}
		}
		drill(c.Leader(), fsm.SharingRef{}, fsm.OutcomeFailed)
		for _, m := range c.Members {
			drill(m, staged.Ref(), fsm.OutcomeSuccess)
		}
		if now, _ := c.Leader().View().ProvenSharing(); now.Plan.Epoch != 2 {
			t.Errorf("in force is %d", now.Plan.Epoch)
		}
	})
}

// Such keys do not prevent a provision either.
func TestMadeUpKeysAndAProvision(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		makeUp(t, c.Follower(), 60, damaged)
		target := clustertest.BlankDevice(c, c.Members[2])
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
		c.Approve(id, 1)
		began := time.Now()
		c.Done(id)
		if took := time.Since(began); took > 2*time.Second {
			t.Errorf("it took %v: a step failed, and was tried again until a good key came first", took)
		}
	})
}

// The right check value is not enough: if no key comes back, the previous shares stay in force.
func TestReshareFromFilesOfAnotherDKEKWithItsCheckValue(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		before, _ := c.Leader().View().ProvenSharing()
		plugScratch(c, func(card *scratchCard) hsm.Device { return sameValue{card, before.KCV} })
		if row := typeAnything(t, c); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "no key could be restored") {
			t.Errorf("%s: %s", row.Outcome, row.Detail)
		}
		if now, _ := c.Leader().View().ProvenSharing(); now.Ref() != before.Ref() {
			t.Error("another DKEK is in force")
		}
	})
}

// The same holds if no node had a device for the proof, and drills check the shares
// later. None of them signs a report, because a dishonest member could use it to bring
// the other DKEK into force.
func TestDrillOfAnotherDKEKWithItsCheckValue(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		before, _ := c.Leader().View().ProvenSharing()
		for _, m := range c.Members {
			clustertest.MakeHardware(m)
		}
		if row := typeAnything(t, c); row.Outcome != fsm.OutcomeUnproven {
			t.Fatalf("it ended as %s: %s", row.Outcome, row.Detail)
		}
		plugScratch(c, func(card *scratchCard) hsm.Device { return sameValue{card, before.KCV} })
		staged, _ := c.Leader().View().Sharing(2, 1)
		for _, m := range c.Members {
			opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID(), Sharing: staged.Ref()})
			if err != nil {
				t.Fatal(err)
			}
			c.Approve(opened.ID, 1)
			if row := clustertest.AwaitEnd(c, opened.ID); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "no key could be restored") {
				t.Errorf("the drill at %s: %s: %s", m.Name, row.Outcome, row.Detail)
			}
		}
		if staged, _ = c.Leader().View().Sharing(2, 1); len(staged.Reports) != 0 {
			t.Errorf("%d reports say that it is the DKEK", len(staged.Reports))
		}
	})
}

// The key that must come back is one that the scratch device supports. If it supports none,
// nothing shows that the shares are the DKEK, and the ceremony says what is missing.
func TestReshareFromFilesInADeviceThatDoesNotDoEveryKey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, want := range map[string]struct {
		types   []hsm.KeyType
		outcome fsm.Outcome
		detail  string
	}{
		"some": {[]hsm.KeyType{hsm.ECDSAP256}, fsm.OutcomeSuccess, ""},
		"none": {[]hsm.KeyType{hsm.AES256}, fsm.OutcomeFailed, "can hold none of the keys that there are (ecdsa-p256, ed25519)"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				clustertest.MakeKey(t, c.Leader(), "k")
				for _, name := range []string{"a", "b", "c", "d"} {
					if _, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.Ed25519}); err != nil {
						t.Fatal(err)
					}
				}
				shares := exported(t, c)
				before, _ := c.Leader().View().ProvenSharing()
				plugScratch(c, func(card *scratchCard) hsm.Device { card.types = want.types; return card })
				id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(c.Members[0], 2))
				c.Approve(id, 1)
				clustertest.EnterShares(c, c.Members[0], shares...)
				if row := clustertest.AwaitEnd(c, id); row.Outcome != want.outcome || !strings.Contains(row.Detail, want.detail) {
					t.Errorf("it ended as %s: %s", row.Outcome, row.Detail)
				}
				if now, _ := c.Leader().View().ProvenSharing(); (now.Ref() == before.Ref()) != (want.outcome == fsm.OutcomeFailed) {
					t.Errorf("in force is %d.%d", now.Plan.Epoch, now.Plan.Attempt)
				}
				if want.outcome == fsm.OutcomeFailed { // until there is a key of a type that it holds
					_, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: "held", Type: want.types[0]})
					clustertest.Must(t, err)
					id = openReshareFrom(t, c.Leader(), clustertest.ImportPart(c.Members[0], 2))
					c.Approve(id, 1)
					clustertest.EnterShares(c, c.Members[0], shares...)
					c.Done(id)
				}
			})
		})
	}
}

// If a scratch device fails while a key comes back, that does not make the share files
// suspect: the node tries again until it works.
func TestScratchDeviceFailsWhileAKeyComesBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, plan := range map[string]hsmtest.Plan{
		"pulled before the key is in": {Op: hsmtest.OpUnwrap, Err: &hsm.Error{Op: "unwrap", Device: "card", Err: hsm.ErrGone}},
		"pulled before the key signs": {Op: hsmtest.OpSign, Err: &hsm.Error{Op: "sign", Device: "card", Err: hsm.ErrGone}},
		"nobody knows":                {Op: hsmtest.OpUnwrap, Flavour: hsmtest.DoneButFailed},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				clustertest.MakeKey(t, c.Leader(), "k")
				shares := exported(t, c)
				m := c.Follower()
				plan.Times = -1
				var healed atomic.Bool
				wrapScratch(m.Node, func(blank hsm.Device) hsm.Device {
					if healed.Load() {
						return blank
					}
					return hsmtest.Fault(blank, plan)
				})
				id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(m, 2))
				c.Approve(id, 1)
				clustertest.EnterShares(c, m, shares...)
				c.Eventually("the device's failure is told", func() bool {
					info, err := m.Ceremony(t.Context(), id)
					return err == nil && (info.Outcome != fsm.OutcomeOpen ||
						strings.Contains(info.Trouble, "scratch device "+soft.Kind) && strings.Contains(info.Trouble, "failed"))
				})
				healed.Store(true)
				c.Done(id)
			})
		})
	}
}

// A drill does not end either if the device fails after some keys have come back.
func TestScratchDeviceFailsAfterAGoodKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKeys(t, c.Leader(), "k", 3)
		var devices int
		wrapScratch(c.Leader().Node, func(blank hsm.Device) hsm.Device {
			if devices++; devices > 1 {
				return blank
			}
			return hsmtest.Fault(blank, hsmtest.Plan{Op: hsmtest.OpUnwrap, Skip: 1, Err: &hsm.Error{Op: "unwrap", Device: "card", Err: hsm.ErrGone}})
		})
		id, err := clustertest.OpenDrillAt(c, c.Leader())
		if err != nil {
			t.Fatal(err)
		}
		if row := clustertest.AwaitEnd(c, id); devices != 2 || row.Detail != "3 of 3 sampled keys proven" {
			t.Errorf("%d devices: %s", devices, row.Detail)
		}
	})
}

// A card that was reset during the proof has lost the login: the node logs in again.
func TestScratchDeviceIsResetWhileAKeyComesBack(t *testing.T) {
	t.Parallel()
	for _, op := range []hsmtest.Op{hsmtest.OpUnwrap, hsmtest.OpSign, hsmtest.OpDelete} {
		t.Run(string(op), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 1)
				clustertest.MakeKey(t, c.Leader(), "k")
				m := c.Leader()
				wrapScratch(m.Node, func(blank hsm.Device) hsm.Device {
					return hsmtest.Fault(blank, hsmtest.Plan{Op: op, Err: &hsm.Error{Op: string(op), Device: "card", Err: hsm.ErrNotLoggedIn}})
				})
				id, err := clustertest.OpenDrillAt(c, m)
				if err != nil {
					t.Fatal(err)
				}
				c.Done(id)
			})
		})
	}
}

// proposeUnder commits with the given request ID.
func proposeUnder(ctx context.Context, n *node.Node, request fsm.RequestID, body fsm.Body) error {
	_, err := clustertest.LocalOf(n).Propose(ctx, fsm.Command{Header: fsm.Header{Request: request, Actor: clustertest.LocalOf(n).Actor()}, Body: body})
	return err
}
