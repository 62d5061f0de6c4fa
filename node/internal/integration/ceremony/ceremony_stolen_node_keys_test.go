package ceremony_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// An approved change of operators also has recipients and a source. A leader that
// presents it as a request for shares gets none.
func TestGovernMovesNoShares(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		f := startForgery(t)
		f.forgeOpen(func(o *fsm.CeremonyRequest) {
			o.Kind = fsm.CeremonyOperatorChange
			set := f.cluster.Operators
			o.Proposal = &fsm.Proposal{Operators: set.Operators, Approvals: set.Approvals, Policy: f.cluster.Policy}
		})
		f.row.Kind = fsm.CeremonyOperatorChange
		f.row.Approvals = []fsm.Approval{f.approval(f.Operators[0], f.row.Open), f.approval(f.Operators[1], f.row.Open)}
		f.row.Approved = f.row.Opened
		f.nothingLeaves(f.thief)
	})
}

// The reshare that follows a provision uses the approvals for its holders. An additional
// recipient, which no operator has seen, gets no share.
func TestSuccessorWithAnotherRecipient(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 3, Approvals: 2})
		clustertest.AwaitDevices(c)
		thief := c.Follower()
		var rest []*nodetest.Member
		for _, m := range c.Members {
			if m != thief {
				rest = append(rest, m)
			}
		}
		target := clustertest.BlankDevice(c, rest[0])
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID(), Replaces: thief.ID()})
		c.Approve(id, 2)
		c.Done(id)
		c.Eventually("successor in force", func() bool {
			p, _ := c.Leader().View().ProvenSharing()
			return p.Plan.Epoch == 2
		})
		row := clustertest.AwaitProven(t, c, 2)
		if row.Plan.HolderIndex(thief.ID()) >= 0 {
			t.Fatal("thief holds")
		}
		var cited *fsm.Ceremony
		for r := range thief.View().Ceremonies() {
			if r.Cited {
				cited = r
			}
		}
		o, err := fsm.ParseCeremonyRequest(cited.Open)
		if err != nil {
			t.Fatal(err)
		}
		// Written as a dishonest leader would: the leader is the opener, and there is
		// one more recipient.
		self, _ := thief.View().Member(thief.ID())
		o.Opener = self.Holder()
		key, _ := dkek.NewRecipientKey(dkek.HybridSuite())
		entry, err := fsm.SignStatement(clustertest.NodeSigner(thief.Node), fsm.DomainRecipient, &fsm.RecipientStatement{
			Cluster: o.Cluster, Incarnation: o.Incarnation, Ceremony: o.Ceremony, Epoch: o.Plan.Epoch, Attempt: o.Plan.Attempt,
			Node: self.Holder(), Public: self.Public, DeviceKind: "soft", DeviceSerial: "scratch", Key: key.Public(),
		})
		if err != nil {
			t.Fatal(err)
		}
		o.Recipients = append(slices.Clone(o.Recipients), entry)
		ids := func(s fsm.Signed) string {
			var r fsm.RecipientStatement
			s.DecodeUnverified(&r)
			return string(r.Node.Node[:])
		}
		slices.SortFunc(o.Recipients, func(a, b fsm.Signed) int {
			if ids(a) < ids(b) {
				return -1
			}
			return 1
		})
		forged, err := fsm.SignCeremonyRequest(clustertest.NodeSigner(thief.Node), o)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range c.Members {
			r, _ := m.View().Ceremony(cited.ID)
			r.Open, r.Signature, r.Hash, r.Opener = forged.Open, forged.Signature, fsm.HashCeremonyRequest(forged.Open), thief.ID()
			r.Outcome = fsm.OutcomeOpen
		}
		got := 0
		for _, m := range rest {
			sealed, err := askShare(t.Context(), thief.Node, m.ID(), "share.release", cited.ID)
			t.Logf("%s: %d bytes, %v", m.Name, len(sealed), err)
			if err == nil && len(sealed) > 0 {
				got++
			}
		}
		if got > 0 {
			t.Errorf("%d honest holders released (threshold is %d) to a node that no operator approved", got, row.Plan.Threshold)
		}
	})
}

// A new holder forges the dealings and reports of all others. A holder that leaves keeps
// its share until every new holder has acknowledged and reported.
func TestOneReporterErasesNothing(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		c.Add()
		c.Add()
		for _, m := range c.Members {
			clustertest.OnFailpoint(m.Node, func(_ context.Context, point string) error {
				if point == "dealt" {
					return context.Canceled // nobody deals
				}
				return nil
			})
		}
		liar, victims := c.Members[2], c.Members[:2]
		var stay []dkek.NodeID
		for _, m := range c.Members[2:] {
			stay = append(stay, m.ID())
		}
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{Holders: stay})
		c.Approve(id, 1)
		c.Eventually("approved everywhere", func() bool {
			return !slices.ContainsFunc(c.Members, func(m *nodetest.Member) bool {
				r, ok := m.View().Ceremony(id)
				return !ok || r.Approved == 0
			})
		})
		for _, v := range victims {
			row, _ := v.View().Sharing(2, 1)
			old, _ := v.View().Sharing(1, 1)
			cluster, _ := v.View().Cluster()
			var dealings []dkek.Dealing
			for _, d := range row.Plan.Dealers {
				made, err := dkek.Deal(&row.Plan, d.Node, secret.Random(dkek.Size))
				if err != nil {
					t.Fatal(err)
				}
				dealings = append(dealings, made.Dealing())
			}
			row.Dealings = dealings
			whole := row.Sharing()
			row.Hash, row.KCV = whole.Hash(), row.Plan.KCV
			for _, quorum := range dkek.ProofQuorums(&row.Plan) {
				signed, err := fsm.SignStatement(clustertest.NodeSigner(liar.Node), fsm.DomainReport, &fsm.ReportStatement{
					Cluster: cluster.ID, Ceremony: id, SharingHash: row.Hash, Node: liar.ID(), Quorum: quorum,
					KCV: row.KCV, DeviceKind: "soft", DeviceSerial: "forged",
				})
				if err != nil {
					t.Fatal(err)
				}
				row.Reports = append(row.Reports, signed)
			}
			row.Status, old.Status, cluster.Proven = fsm.SharingProven, fsm.SharingSuperseded, row.Ref()
			sharesLookedAt(v.Node)
			if clustertest.ReadFile(v.Config.Memory, "shares/1-1") == nil {
				t.Errorf("%s erased its share on the word of one member; nobody has dealt or holds a share of the new sharing", v.Name)
			}
		}
	})
}

// A holder has reported on its new share, and others erased their old ones because of the report.
// If a dishonest leader tells only this holder that the reshare failed, it keeps the new share.
func TestAReportedShareStays(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		victim := c.Follower()
		clustertest.OnFailpoint(victim.Node, func(_ context.Context, point string) error {
			if point == "looking for proofs" {
				return context.Canceled // it has not looked yet
			}
			return nil
		})
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		for _, m := range clustertest.Others(c, victim) {
			c.Eventually("the others erased the old share", func() bool { return clustertest.ReadFile(m.Config.Memory, "shares/1-1") == nil })
		}
		c.Eventually("the victim has both", func() bool {
			r, ok := victim.View().Sharing(2, 1)
			return ok && r.Status == fsm.SharingProven
		})
		// The dishonest leader tells only the victim that the reshare failed.
		row, _ := victim.View().Sharing(2, 1)
		old, _ := victim.View().Sharing(1, 1)
		cluster, _ := victim.View().Cluster()
		row.Status, old.Status, cluster.Proven = fsm.SharingDropped, fsm.SharingProven, old.Ref()
		clustertest.OnFailpoint(victim.Node, func(context.Context, string) error { return nil })
		sharesLookedAt(victim.Node)
		if clustertest.ReadFile(victim.Config.Memory, "shares/2-1") == nil {
			t.Error("the victim erased its share of the sharing that it had acknowledged and reported")
		}
	})
}
