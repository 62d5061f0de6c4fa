package ceremony_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Two people enter three files of an existing DKEK at two nodes. Then every device has
// that DKEK, and a later reshare still shows that it was imported.
func TestImport(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Operators: 2, Approvals: 2})
		e := clustertest.NewExistingCards(t, 3)
		id := clustertest.OpenImport(t, c.Follower(), e.KCV, clustertest.ImportPart(c.Members[2], 2), clustertest.ImportPart(c.Members[0], 1))
		c.Approve(id, 2)
		clustertest.EnterShares(c, c.Members[0], e.Shares[1])
		clustertest.EnterShares(c, c.Members[2], e.Shares[0], e.Shares[2])
		c.Done(id)
		row := clustertest.AwaitProven(t, c, 1)
		if row.Plan.Origin != dkek.Imported || row.KCV != e.KCV || len(row.Plan.Dealers) != 2 || len(row.Plan.Holders) != 3 {
			t.Errorf("sharing: %+v, KCV %v, want %v", row.Plan, row.KCV, e.KCV)
		}
		for _, m := range c.Members {
			if kcv := clustertest.DeviceKCV(t, m); kcv != e.KCV {
				t.Errorf("%s: KCV %v, want %v", m.Name, kcv, e.KCV)
			}
		}
		_, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDKEKImport(t.Context(), []ceremony.ImportPart{clustertest.ImportPart(c.Members[0], 3)}, e.KCV,
			node.CeremonyOptions{})
		if !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), "new cluster") {
			t.Errorf("another import: %v", err)
		}
		id = clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 2)
		c.Done(id)
		if row := clustertest.AwaitProven(t, c, 2); row.Plan.Origin != dkek.Imported || row.KCV != e.KCV {
			t.Errorf("after a reshare: origin %s, KCV %v", row.Plan.Origin, row.KCV)
		}
	})
}

// All files are entered at the only node of a cluster: one host knows the DKEK, and
// the state says so.
func TestImportIntoOneNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		e := clustertest.NewExistingCards(t, 2)
		id := clustertest.OpenImport(t, c.Leader(), e.KCV, clustertest.ImportPart(c.Members[0], 2))
		c.Approve(id, 1)
		virtualtime.Sleep(time.Minute)
		if row, _ := c.Leader().View().Sharing(1, 1); len(row.Dealings) != 0 {
			t.Fatal("the node dealt its own secret")
		}
		clustertest.EnterShares(c, c.Members[0], e.Shares...)
		c.Done(id)
		if row, _ := c.Leader().View().ProvenSharing(); row.Plan.Origin != dkek.Single || row.KCV != e.KCV {
			t.Errorf("origin %s, KCV %v, want %v", row.Plan.Origin, row.KCV, e.KCV)
		}
		wantAccess(c, api.ProtectionUnknown)
		clustertest.Reshare(t, c, node.CeremonyOptions{})
		wantAccess(c, api.ProtectionUnknown)
	})
}

func TestTheGeneratedDKEKOfOneNodeHasNoUnknownFiles(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{})
		wantAccess(c, api.ProtectionGood)
		clustertest.Reshare(t, c, node.CeremonyOptions{})
		wantAccess(c, api.ProtectionGood)
	})
}

// An error in the shares is reported where they are entered, and the import stays open.
func TestSharesThatAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		e := clustertest.NewExistingCards(t, 2)
		m := c.Members[1]
		_, err := clustertest.CeremoniesOf(m.Node).EnterShares(t.Context(), e.Shares)
		if !errors.Is(err, fsm.NotFound) || !strings.Contains(clustertest.WithHint(err), "cluster setup --at "+m.Name) {
			t.Errorf("before it is opened: %v", err)
		}
		_, err = clustertest.CeremoniesOf(m.Node).OpenDKEKImport(t.Context(), []ceremony.ImportPart{clustertest.ImportPart(m, 1)}, dkek.KCV{},
			node.CeremonyOptions{})
		if !errors.Is(err, fsm.BadRequest) || !strings.Contains(err.Error(), "key check value") {
			t.Fatalf("an import without a check value: %v", err)
		}
		id := clustertest.OpenImport(t, c.Leader(), e.KCV, clustertest.ImportPart(m, 2))
		if _, err := clustertest.CeremoniesOf(m.Node).EnterShares(t.Context(), e.Shares); !errors.Is(err, fsm.WrongState) ||
			!strings.Contains(err.Error(), "waiting for approvals") {
			t.Errorf("before it is approved: %v", err)
		}
		c.Approve(id, 1)
		for name, try := range map[string]struct {
			at     *nodetest.Member
			shares []*dkek.Secret
			code   fsm.Code
			says   string
		}{
			"at another node":      {c.Members[0], e.Shares, fsm.NotFound, "no open import expects shares"},
			"too few":              {m, e.Shares[:1], fsm.BadRequest, "1 share for " + m.Name + ", but 2 were approved"},
			"too many":             {m, append(e.Shares[:2:2], secret.Random(dkek.Size)), fsm.BadRequest, "3 shares"},
			"one twice":            {m, []*dkek.Secret{e.Shares[0], e.Shares[0].Clone()}, fsm.BadRequest, "twice"},
			"short":                {m, []*dkek.Secret{e.Shares[0], secret.Random(31)}, fsm.BadRequest, "32 bytes"},
			"one of another DKEK":  {m, []*dkek.Secret{e.Shares[0], secret.Random(dkek.Size)}, fsm.Conflict, e.KCV.String() + " was approved"},
			"another DKEK, wholly": {m, clustertest.NewExistingCards(t, 2).Shares, fsm.Conflict, e.KCV.String() + " was approved"},
		} {
			if _, err := clustertest.CeremoniesOf(try.at.Node).EnterShares(t.Context(), try.shares); !errors.Is(err, try.code) ||
				!strings.Contains(err.Error(), try.says) {
				t.Errorf("%s: %v, want %s and %q", name, err, try.code, try.says)
			}
		}
		if row, _ := c.Leader().View().Sharing(1, 1); len(row.Dealings) != 0 {
			t.Fatal("something was dealt")
		}
		pause := clustertest.PauseAt(c.Members[0], "gathered")
		clustertest.EnterShares(c, m, e.Shares...)
		pause.RunAndResume(c, func() {
			if _, err := clustertest.CeremoniesOf(m.Node).EnterShares(t.Context(), e.Shares); !errors.Is(err, fsm.Exists) {
				t.Errorf("again: %v", err)
			}
		})
		c.Done(id)
	})
}

// A node does not trust the log about an approval: it deals shares only in an import that
// was signed by the operators that it has pinned.
func TestSharesAreNotDealtUnapproved(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		e := clustertest.NewExistingCards(t, 1)
		m := c.Leader()
		id := clustertest.OpenImport(t, c.Follower(), e.KCV, clustertest.ImportPart(m, 1))
		c.Eventually("the import is known", func() bool { _, ok := m.View().Ceremony(id); return ok })
		row, _ := m.View().Ceremony(id)
		row.Approved = 1
		if _, err := clustertest.CeremoniesOf(m.Node).EnterShares(t.Context(), e.Shares); err == nil || !strings.Contains(err.Error(), "approv") {
			t.Errorf("shares of an import that nobody approved: %v", err)
		}
		if sharing, _ := m.View().Sharing(1, 1); len(sharing.Dealings) != 0 {
			t.Error("they were dealt")
		}
	})
}

// With several dealers, nobody has the check value before the devices have the DKEK. Then
// it must be the approved one, and nothing of a wrong DKEK is kept.
func TestImportOfAnotherDKEKThanApproved(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		e := clustertest.NewExistingCards(t, 2)
		for _, wrong := range map[string]*dkek.Secret{"another": secret.Random(dkek.Size), "the same at two nodes": e.Shares[0].Clone()} {
			id := clustertest.OpenImport(t, c.Leader(), e.KCV, clustertest.ImportPart(c.Members[0], 1), clustertest.ImportPart(c.Members[1], 1))
			c.Approve(id, 1)
			clustertest.EnterShares(c, c.Members[0], e.Shares[0])
			clustertest.EnterShares(c, c.Members[1], wrong)
			row := clustertest.AwaitEnd(c, id)
			if row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "share file") || !strings.Contains(row.Detail, e.KCV.String()) {
				t.Fatalf("%s: %s", row.Outcome, row.Detail)
			}
			if _, ok := c.Leader().View().ProvenSharing(); ok {
				t.Fatal("a sharing is in force")
			}
			c.Eventually("no share is left", func() bool {
				for _, m := range c.Members {
					if len(clustertest.FileNames(m.Config.Memory, "shares/")) > 0 {
						return false
					}
				}
				return true
			})
		}
		id := clustertest.OpenImport(t, c.Leader(), e.KCV, clustertest.ImportPart(c.Members[0], 1), clustertest.ImportPart(c.Members[1], 1))
		c.Approve(id, 1)
		clustertest.EnterShares(c, c.Members[0], e.Shares[0])
		clustertest.EnterShares(c, c.Members[1], e.Shares[1])
		c.Done(id)
	})
}

// Rows 3 and 4 of the crash table for an import, and the rows of its recipients. Entered
// shares are only in memory, so they are entered again, or the import is opened again.
func TestCrashInImport(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for point, want := range clustertest.SampleCases(t, map[string]fsm.Outcome{
		"dealt":             fsm.OutcomeLost, // it is a recipient too
		"dealing recorded":  fsm.OutcomeLost,
		"release committed": fsm.OutcomeLost,
		"some sub-shares":   fsm.OutcomeLost,
		"device ready":      fsm.OutcomeLost,
		"proof committed":   fsm.OutcomeSuccess,
	}) {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
				e := clustertest.NewExistingCards(t, 2)
				victim, other := c.Follower(), c.Leader()
				s := clustertest.HoldAt(victim, point)
				id := clustertest.OpenImport(t, other, e.KCV, clustertest.ImportPart(victim, 1), clustertest.ImportPart(other, 1))
				c.Approve(id, 1)
				clustertest.EnterShares(c, victim, e.Shares[0])
				clustertest.EnterShares(c, other, e.Shares[1])
				s.Kill(c, victim)
				if row := clustertest.AwaitEnd(c, id); row.Outcome != want {
					t.Fatalf("it ended as %s (%s), want %s", row.Outcome, row.Detail, want)
				}
				if want == fsm.OutcomeLost {
					id = clustertest.OpenImport(t, c.Leader(), e.KCV, clustertest.ImportPart(victim, 1), clustertest.ImportPart(other, 1))
					c.Approve(id, 1)
					clustertest.EnterShares(c, victim, e.Shares[0])
					clustertest.EnterShares(c, other, e.Shares[1])
					c.Done(id)
				}
				if row, _ := c.Leader().View().ProvenSharing(); row.KCV != e.KCV {
					t.Errorf("KCV %v, want %v", row.KCV, e.KCV)
				}
			})
		})
	}
}

// Row 3 for a dealer that holds no share: nobody has seen its first dealing, so it waits
// until the shares are entered again.
func TestCrashOfAnImportingNodeThatHoldsNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 4, nodetest.Options{Blank: true})
		e := clustertest.NewExistingCards(t, 2)
		victim := c.Follower()
		var holders []dkek.NodeID
		for _, m := range clustertest.Others(c, victim) {
			holders = append(holders, m.ID())
		}
		s := clustertest.HoldAt(victim, "dealt")
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDKEKImport(t.Context(), []ceremony.ImportPart{clustertest.ImportPart(victim, 2)}, e.KCV,
			node.CeremonyOptions{Holders: holders})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		clustertest.EnterShares(c, victim, e.Shares...)
		s.Kill(c, victim)
		clustertest.EnterShares(c, victim, e.Shares...)
		c.Done(opened.ID)
		if row, _ := c.Leader().View().ProvenSharing(); row.KCV != e.KCV || row.Plan.HolderIndex(victim.ID()) >= 0 {
			t.Errorf("KCV %v, want %v", row.KCV, e.KCV)
		}
	})
}

// The same file entered at two nodes cancels itself out. Without an approved check value,
// all devices would agree on a DKEK that everybody knows.
func TestSharesThatCancelEachOtherOut(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for _, combines := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
			if !combines {
				for _, m := range c.Members {
					m.Crash()
					m.Config.Device.Device = apart{m.Config.Device.Device}
					m.Start()
				}
			}
			one := secret.Random(dkek.Size)
			opened, err := ceremony.OpenImportWithoutKCVForTest(t.Context(), clustertest.CeremoniesOf(c.Leader().Node),
				ceremony.ImportPart{Node: c.Members[0].ID(), Files: 1}, ceremony.ImportPart{Node: c.Members[1].ID(), Files: 1})
			clustertest.Must(t, err)
			id := opened.ID
			c.Approve(id, 1)
			clustertest.EnterShares(c, c.Members[0], one)
			clustertest.EnterShares(c, c.Members[1], one.Clone())
			if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeFailed || !strings.HasPrefix(row.Detail, "the share files cancel each other out") {
				t.Errorf("combines %v: %s: %s", combines, row.Outcome, row.Detail)
			}
			if _, ok := c.Leader().View().ProvenSharing(); ok {
				t.Errorf("combines %v: a DKEK of zeros is proven", combines)
			}
			id = clustertest.OpenImport(t, c.Leader(), dkek.KCVOf(one), clustertest.ImportPart(c.Members[0], 1))
			c.Approve(id, 1)
			clustertest.EnterShares(c, c.Members[0], one)
			c.Done(id)
		})
	}
}

// If a dealer of an import deals another secret than was entered, the check value
// differs. A device that cannot combine shares shows it too.
func TestImportByADealerThatLies(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for _, combines := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
			e := clustertest.NewExistingCards(t, 2)
			liar := c.Members[0]
			clustertest.OnFailpoint(liar.Node, func(ctx context.Context, point string) error {
				switch {
				case point == "dealt":
					return dealWrongly(liar.Node)
				case point == "gathered" && !combines: // the others must find it
					<-ctx.Done()
				}
				return nil
			})
			if !combines {
				for _, m := range c.Members[1:] {
					m.Crash()
					m.Config.Device.Device = apart{m.Config.Device.Device}
					m.Start()
				}
			}
			id := clustertest.OpenImport(t, c.Leader(), e.KCV, clustertest.ImportPart(liar, 1), clustertest.ImportPart(c.Members[1], 1))
			c.Approve(id, 1)
			clustertest.EnterShares(c, liar, e.Shares[0])
			clustertest.EnterShares(c, c.Members[1], e.Shares[1])
			if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "no DKEK was imported") {
				t.Errorf("combines %v: %s: %s", combines, row.Outcome, row.Detail)
			}
		})
	}
}

// apart is a device that cannot combine shares.
type apart struct{ hsm.Device }

func (a apart) Capabilities() hsm.Capabilities {
	c := a.Device.Capabilities()
	c.Combines = false
	return c
}
