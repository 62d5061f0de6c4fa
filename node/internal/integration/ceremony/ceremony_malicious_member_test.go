package ceremony_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// If a holder sends something else than its share, that is refused and the holder is
// named. The device is provisioned from the others.
func TestLyingHolder(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, change := range map[string]func([]byte) []byte{
		"a changed bit": func(sealed []byte) []byte {
			sealed[len(sealed)-1] ^= 1
			return sealed
		},
		"another epoch": func(sealed []byte) []byte {
			s, err := dkek.ParseSealedShare(sealed)
			if err != nil {
				return nil
			}
			s.Epoch++
			sealed, _ = s.Encode()
			return sealed
		},
		"nothing": func([]byte) []byte { return nil },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{})
				target := clustertest.BlankDevice(c, c.Members[2])
				// The target's own share is lost too, so it needs both others, and
				// one of them lies.
				proven, _ := c.Leader().View().ProvenSharing()
				order := slices.DeleteFunc(nodesOf(proven.Plan.Holders), func(id dkek.NodeID) bool { return id == target.ID() })
				liar := c.Members[slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m.ID() == order[0] })]
				lieInRelease(liar.Node, change)
				id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
				c.Approve(id, 1)
				c.Done(id)
				if kcv := clustertest.DeviceKCV(t, target); kcv != proven.KCV {
					t.Errorf("KCV %v, want %v", kcv, proven.KCV)
				}
				row := clustertest.AwaitEnd(c, id)
				if len(row.Releases) != 2 {
					t.Errorf("%d releases: the liar's was not asked for", len(row.Releases))
				}
				if name != "nothing" && !strings.Contains(row.Detail, liar.Name) {
					t.Errorf("the liar %s is not named: %q", liar.Name, row.Detail)
				}
			})
		})
	}
}

// If a holder reports that something is lost, that counts only for the holder itself: the
// node that asked for its share waits for the others.
func TestAHolderThatSaysLostEndsNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		target := clustertest.BlankDevice(c, c.Follower())
		rest := clustertest.Others(c, target)
		liar, away := rest[0], rest[1]
		clustertest.OnFailpoint(liar.Node, func(_ context.Context, point string) error {
			if point == "release committed" {
				return node.ErrLost
			}
			return nil
		})
		away.Crash()
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
		c.Approve(id, 1)
		c.Eventually("it is told what the holder says", func() bool {
			info, err := target.Ceremony(t.Context(), id)
			return err == nil && (info.Outcome != fsm.OutcomeOpen || strings.Contains(info.Trouble, "lost its temporary key"))
		})
		away.Start()
		c.Done(id)
	})
}

func nodesOf(holders []dkek.Holder) (ids []dkek.NodeID) {
	for _, h := range holders {
		ids = append(ids, h.Node)
	}
	return ids
}

// If a dealer of a reshare deals another secret than its share, the check value is wrong.
// The old sharing stays, and the next reshare uses other dealers.
func TestWrongDealer(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		liar := c.Members[0]
		clustertest.OnFailpoint(liar.Node, func(_ context.Context, point string) error {
			if point == "dealt" {
				return dealWrongly(liar.Node)
			}
			return nil
		})
		before, _ := c.Leader().View().ProvenSharing()
		var outcomes []fsm.Outcome
		for range 3 {
			id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
			o, _ := c.Leader().Ceremony(t.Context(), id)
			lies := o.Terms.Plan.DealerIndex(liar.ID()) >= 0
			c.Approve(id, 1)
			row := clustertest.AwaitEnd(c, id)
			outcomes = append(outcomes, row.Outcome)
			if !lies {
				if row.Outcome != fsm.OutcomeSuccess {
					t.Fatalf("honest dealers: %s: %s", row.Outcome, row.Detail)
				}
				break
			}
			if row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, liar.Name) {
				t.Fatalf("wrong dealer: %s: %s", row.Outcome, row.Detail)
			}
			if now, _ := c.Leader().View().ProvenSharing(); now.Ref() != before.Ref() {
				t.Fatal("the old sharing is not in force any more")
			}
			clustertest.AwaitOnlyShares(c, before)
		}
		row, _ := c.Leader().View().ProvenSharing()
		if row.Ref() == before.Ref() || row.KCV != before.KCV {
			t.Errorf("no quorum healed it: %v", outcomes)
		}
		clustertest.AwaitOnlyShares(c, row)
	})
}

// If there are no other dealers, the same ones are used again, and the operators are told.
func TestWrongDealerWithoutSpare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 2)
		liar := c.Members[0]
		clustertest.OnFailpoint(liar.Node, func(_ context.Context, point string) error {
			if point == "dealt" {
				return dealWrongly(liar.Node)
			}
			return nil
		})
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeFailed {
			t.Fatalf("%s: %s", row.Outcome, row.Detail)
		}
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(),
			node.CeremonyOptions{Purpose: strings.Repeat("x", fsm.MaxShortTextLen)})
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(opened.Terms.Purpose, "x (these dealers gave a wrong check value before") {
			t.Errorf("operators are not told: %q", opened.Terms.Purpose)
		}
		clustertest.OnFailpoint(liar.Node, func(context.Context, string) error { return nil })
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
	})
}

// A member opens reshares and ends them itself, with the text that normally identifies wrong
// dealers. That makes no dealer suspect, because no operator approved them and no share moved.
func TestOneMemberBlamesNoDealers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		liar := c.Follower()
		cluster, _ := liar.View().Cluster()
		for range 3 {
			opened, err := clustertest.CeremoniesOf(liar.Node).OpenReshare(t.Context(), node.CeremonyOptions{})
			if err != nil {
				t.Fatal(err)
			}
			signed, err := fsm.SignStatement(clustertest.NodeSigner(liar.Node), fsm.DomainClose, &fsm.CloseStatement{
				Cluster: cluster.ID, Ceremony: opened.ID, Node: liar.ID(), Outcome: fsm.OutcomeFailed, Detail: "wrong check value: x",
			})
			if err != nil {
				t.Fatal(err)
			}
			if err := proposeAsNode(t.Context(), liar.Node, &fsm.CeremonyClose{Signed: signed}); err != nil {
				t.Fatal(err)
			}
		}
		if opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{}); err != nil || opened.Terms.Purpose != "" {
			t.Errorf("an honest node: %+v, %v", opened, err)
		}
	})
}

// An old share stays, whatever the log claims. It is erased only after this node itself
// has checked a proof.
func TestForgedProofErasesNothing(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		id, victim := stagedOnly(t, c)
		staged, _ := victim.View().Sharing(2, 1)
		old, _ := victim.View().Sharing(1, 1)
		cluster, _ := victim.View().Cluster()
		// The state as a dishonest leader could make it up: the new sharing is in force,
		// with reports that the leader's own key signed for every holder.
		forger := nodetest.NewOperator("forger")
		for i, quorum := range dkek.ProofQuorums(&staged.Plan) {
			signed, err := fsm.SignStatement(forger.Key, fsm.DomainReport, &fsm.ReportStatement{
				Cluster: cluster.ID, Ceremony: id, SharingHash: staged.Hash, Node: staged.Plan.Holders[i].Node, Quorum: quorum,
				KCV: staged.KCV, DeviceKind: "soft", DeviceSerial: "forged",
			})
			if err != nil {
				t.Fatal(err)
			}
			staged.Reports = append(staged.Reports, signed)
		}
		staged.Status, old.Status, cluster.Proven = fsm.SharingProven, fsm.SharingSuperseded, staged.Ref()
		lookAtShares(victim.Node)
		c.Eventually("the victim has looked", func() bool { return sharesLookedAt(victim.Node) })
		if files := clustertest.FileNames(victim.Config.Memory, "shares/"); len(files) != 2 {
			t.Errorf("the old share was erased on a forged proof: %v", files)
		}
		if clustertest.ReadFile(victim.Config.Memory, "proofs/2-1") != nil {
			t.Error("a forged proof was stored")
		}
		// It does not help either to call the old sharing dropped.
		old.Status = fsm.SharingDropped
		lookAtShares(victim.Node)
		c.Eventually("the victim has looked", func() bool { return sharesLookedAt(victim.Node) })
		if clustertest.ReadFile(victim.Config.Memory, "shares/1-1") == nil {
			t.Error("a share that was in force was erased as dropped")
		}
	})
}

// A joining node trusts only the operators in its token.
func TestJoinWithForeignOperators(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.NewMember()
		m.Start()
		token := c.Token()
		token.Operators[0] ^= 1
		if err := m.Join(t.Context(), token); err == nil {
			t.Error("it joined under operators that its token does not name")
		}
		if clustertest.Pinned(m.Node).Number != 0 {
			t.Error("it pinned them")
		}
	})
}

// lieInRelease makes the node answer requests for its share with something else: its honest
// answer, changed and signed again.
func lieInRelease(n *node.Node, change func(sealed []byte) []byte) {
	local.Handle(clustertest.LocalOf(n), ceremony.MethodRelease,
		func(ctx context.Context, from *fsm.Member, q ceremony.ShareRequest) (ceremony.ShareResponse, error) {
			answer, err := clustertest.CeremoniesOf(n).HandleRelease(ctx, from, q)
			if err != nil {
				return answer, err
			}
			a, err := clustertest.PinsOf(n).VerifyCurrentApproval(clustertest.LocalOf(n).View(), q.Ceremony)
			if err != nil {
				return answer, err
			}
			about, err := clustertest.CeremoniesOf(n).ReleaseSubjectHash(clustertest.LocalOf(n).View(), a, fsm.ReleaseGather)
			if err != nil {
				return answer, err
			}
			info, err := a.ReleaseTranscript(fsm.ReleaseGather, clustertest.LocalOf(n).ID(), from.ID, about)
			if err != nil {
				return answer, err
			}
			answer.Sealed = change(answer.Sealed)
			answer.Signature, err = fsm.SignMessage(clustertest.LocalOf(n).CurrentKey().Signer, fsm.DomainRelease, ceremony.ReleaseMessage(info, answer.Sealed))
			return answer, err
		})
}
