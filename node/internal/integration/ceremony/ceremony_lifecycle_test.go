package ceremony_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestProvisionAReplacedDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{})
		clustertest.AwaitDevices(c)
		for i := range 3 {
			clustertest.MakeKey(t, c.Leader(), fmt.Sprintf("key-%d", i))
		}
		target := clustertest.BlankDevice(c, c.Follower())
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID(), Reason: "the card broke"})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitKeyCount(c, target, 3)
		row, _ := c.Leader().View().Ceremony(id)
		if len(row.Releases) != 1 { // t is 2, and the target's own share did not have to be released
			t.Errorf("%d shares were released, want 1", len(row.Releases))
		}
		if cluster, _ := c.Leader().View().Cluster(); cluster.ReshareDue != "" {
			t.Errorf("a reshare is due: %s", cluster.ReshareDue)
		}
	})
}

// A device that has the DKEK receives no shares: there is nothing to provision until
// somebody wipes it.
func TestProvisionOfAReadyDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		target, opener := c.Follower(), c.Leader()
		_, err := clustertest.CeremoniesOf(opener.Node).OpenProvision(t.Context(), node.CeremonyOptions{Node: target.ID()})
		if !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), target.Name) || !strings.Contains(clustertest.WithHint(err), "device wipe") {
			t.Fatalf("asked to provision a device that has the DKEK: %v", err)
		}
		if _, err := clustertest.CeremoniesOf(target.Node).OpenProvision(t.Context(), node.CeremonyOptions{}); !errors.Is(err, fsm.WrongState) {
			t.Fatalf("asked to provision its own device that has the DKEK: %v", err)
		}
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		clustertest.Decode[api.Ack](t, b.Post(target, "/v1/device/wipe", clustertest.WipeRequest(t, c.Operators[0], target)))
		id := clustertest.OpenProvision(t, opener, node.CeremonyOptions{Node: target.ID()})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitDevices(c)
	})
}

// A node is lost permanently. Another one joins and is provisioned, and the successor
// reshare leaves out the lost node on the same approvals.
func TestReplaceALostNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{})
		clustertest.AwaitDevices(c)
		clustertest.MakeKey(t, c.Leader(), "key")
		id, lost, target := replaceALostNode(t, c)
		row := clustertest.AwaitProven(t, c, 2)
		if row.Plan.HolderIndex(lost) >= 0 || row.Plan.HolderIndex(target.ID()) < 0 || row.Plan.Threshold != 2 {
			t.Errorf("holders are not what the provision named: %+v", row.Plan)
		}
		member, _ := c.Leader().View().Member(lost)
		gone := member.Name
		status := clustertest.StatusOnSocket(t.Context(), c.Leader().Node)
		if all := strings.Join(status.Warnings, "\n"); !strings.Contains(all, gone+" was replaced by "+target.Name+": run nodectl cluster remove "+gone) ||
			strings.Contains(all, "reshare") || status.DKEK.ReshareDue != "" {
			t.Errorf("the advice about the lost node: %s; a reshare is due: %q", all, status.DKEK.ReshareDue)
		}
		if _, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{}); !errors.As(err, new(*api.Error)) {
			t.Errorf("a reshare with the lost node: %v", err)
		} else if said := new(api.Error); errors.As(err, &said) && !strings.Contains(said.Hint, "nodectl cluster remove "+gone) {
			t.Errorf("the hint for a reshare with the lost node: %+v", said)
		}
		info, err := c.Leader().Ceremony(t.Context(), id)
		if err != nil || info.Successor == (fsm.CeremonyID{}) {
			t.Errorf("no successor is shown: %v", err)
		}
		clustertest.AwaitKeyCount(c, target, 1)
		clustertest.AwaitOnlyShares(c, row)
	})
}

// replaceALostNode crashes a follower permanently, and provisions a new member in its
// place. It waits until the successor reshare is in force.
func replaceALostNode(t *testing.T, c *nodetest.Cluster) (id fsm.CeremonyID, lost dkek.NodeID, target *nodetest.Member) {
	t.Helper()
	gone := c.Follower()
	lost = gone.ID()
	gone.Crash()
	target = c.Add()
	id = clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID(), Replaces: lost})
	c.Approve(id, 1)
	c.Done(id)
	c.Eventually("the successor is in force", func() bool {
		proven, _ := c.Leader().View().ProvenSharing()
		return proven.Plan.Epoch == 2
	})
	return id, lost, target
}

// The number of steps that a reshare has done never exceeds its total.
func TestProgressOfAReshareEndsAtItsTotal(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{})
		c.Add()
		leader := c.Leader()
		for i, m := range c.Members { // they report one after the other
			clustertest.OnFailpoint(m.Node, func(_ context.Context, point string) error {
				if point == "device ready" {
					time.Sleep(time.Duration(i) * time.Second)
				}
				return nil
			})
		}
		id := clustertest.OpenReshare(t, leader, node.CeremonyOptions{})
		c.Approve(id, 1)
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		most := 0
		c.Eventually("the reshare ends", func() bool {
			shown := clustertest.Decode[api.Ceremony](t, b.Get(leader, "/v1/ceremony?id="+id.String()))
			if p := shown.Progress; p != nil && p.Step == "proving in devices" {
				most = max(most, p.Done)
				if p.Total != 4 || p.Done > p.Total {
					t.Errorf("%s, %d of %d", p.Step, p.Done, p.Total)
				}
			}
			return shown.Outcome != ""
		})
		if most < 2 {
			t.Errorf("only %d reports were seen", most)
		}
	})
}

func TestReshareAddsAndRemoves(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{})
		first, _ := c.Leader().View().ProvenSharing()
		c.Add()
		c.Add()
		defer traced(t, c).follow()
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		row := clustertest.AwaitProven(t, c, 2)
		if len(row.Plan.Holders) != 5 || row.Plan.Threshold != 3 || row.KCV != first.KCV || row.Plan.Origin != dkek.Dealt {
			t.Errorf("sharing: %+v", row.Plan)
		}
		clustertest.AwaitOnlyShares(c, row)
		c.Eventually("everybody said that the old shares are gone", func() bool {
			old, _ := c.Leader().View().Sharing(1, 1)
			return old.Status == fsm.SharingSuperseded && len(old.Erased) == 3
		})
		// Now the founder and another member are dropped; they still deal.
		var stay []dkek.NodeID
		for _, m := range c.Members[2:] {
			stay = append(stay, m.ID())
		}
		id = clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{Holders: stay})
		c.Approve(id, 1)
		c.Done(id)
		row = clustertest.AwaitProven(t, c, 3)
		if len(row.Plan.Holders) != 3 || row.Plan.Threshold != 2 || row.KCV != first.KCV {
			t.Errorf("sharing: %+v", row.Plan)
		}
		clustertest.AwaitOnlyShares(c, row)
		for _, m := range c.Members {
			if clustertest.ReadFile(m.Config.Memory, "proofs/3-1") == nil {
				t.Errorf("%s has no proof of the sharing for which it erased its share", m.Name)
			}
		}
	})
}

// A reshare names its dealers with their current keys, not with the keys that they had
// when they received their shares.
func TestReshareAfterAKeyWasRotated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		proven, _ := c.Leader().View().ProvenSharing()
		m := c.Members[slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m.ID() == proven.Plan.Holders[0].Node })]
		next := nodetest.NewOperator("next")
		signed, err := fsm.SignStatement(clustertest.NodeSigner(m.Node), fsm.DomainRotate, &fsm.RotateStatement{
			Cluster: m.Cluster(), Node: m.ID(), Old: proven.Plan.Holders[0].Fingerprint, Public: next.Public().Public,
		})
		if err != nil {
			t.Fatal(err)
		}
		possession, err := fsm.SignMessage(next.Key, fsm.DomainRotate, signed.Statement)
		if err != nil {
			t.Fatal(err)
		}
		go proposeAsNode(t.Context(), m.Node, &fsm.MemberRotateKey{Signed: signed, Possession: possession}) // it is cut off before it learns the result
		witness := clustertest.Others(c, m)[0]
		c.Eventually("the others know it", func() bool {
			row, ok := witness.View().Member(m.ID())
			return ok && row.Fingerprint == next.Public().Fingerprint()
		})
		dealers, err := possibleDealers(witness.Node)
		if err != nil || dealers[0].Node != m.ID() || dealers[0].Fingerprint != next.Public().Fingerprint() {
			t.Errorf("dealers %v: %v", dealers, err)
		}
	})
}

func TestGovern(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 3, Approvals: 2})
		pending := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		away := c.Follower()
		away.Crash()
		fresh := nodetest.NewOperator("fresh")
		proposal := fsm.Proposal{Operators: []fsm.Operator{c.Operators[0].Public(), fresh.Public()}, Approvals: 1}
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{Reason: "somebody left"})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 2)
		c.Done(opened.ID)
		away.Start()
		for _, m := range c.Members {
			c.Eventually(m.Name+" pins the new operators", func() bool {
				set := clustertest.Pinned(m.Node)
				return set.Number == 2 && set.Approvals == 1 && len(set.Operators) == 2
			})
		}
		if row := clustertest.AwaitEnd(c, pending); row.Outcome != fsm.OutcomeVoid {
			t.Errorf("the ceremony that was open under the former operators is %s", row.Outcome)
		}
		if err := c.Operators[1].Approve(t.Context(), c.Leader().Node, clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})); err == nil {
			t.Error("an operator who was removed approves")
		}
		joined := c.Add()
		if clustertest.Pinned(joined.Node).Number != 2 {
			t.Errorf("a joiner pins operator set %d", clustertest.Pinned(joined.Node).Number)
		}
		joined.Restart()
		if clustertest.Pinned(joined.Node).Number != 2 {
			t.Errorf("after a restart a node pins operator set %d", clustertest.Pinned(joined.Node).Number)
		}
	})
}

func TestDrill(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		for i := range 4 {
			clustertest.MakeKey(t, c.Leader(), fmt.Sprintf("key-%d", i))
		}
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Sample: 3})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		if row := clustertest.AwaitEnd(c, opened.ID); !strings.Contains(row.Detail, "3 of 3 sampled keys proven") {
			t.Errorf("the drill says: %s", row.Detail)
		}
	})
}

func TestADrillIsRefusedIfTheSharesAreLost(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		c.CrashAll()
		clustertest.RestoreSurvivors(t, c, c.Members[0])
		_, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{})
		if !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), "cluster change --escrow") {
			t.Errorf("a drill with one share of two: %v", err)
		}
	})
}

// A reshare whose proof is missing is staged when it expires. The old shares stay until
// drills have proven the new ones.
func TestDrillProvesAStagedSharing(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		defer traced(t, c).follow()
		for _, m := range c.Members {
			clustertest.OnFailpoint(m.Node, func(_ context.Context, point string) error {
				if point == "gathered" {
					return errors.New("not today")
				}
				return nil
			})
		}
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{Expires: 30 * time.Second})
		c.Approve(id, 1)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeExpired {
			t.Fatalf("it ended as %s", row.Outcome)
		}
		staged, _ := c.Leader().View().Sharing(2, 1)
		for _, m := range c.Members {
			if files := clustertest.FileNames(m.Config.Memory, "shares/"); staged.Status != fsm.SharingStaged || len(files) != 2 {
				t.Fatalf("%s has %v of a sharing that is %s", m.Name, files, staged.Status)
			}
			m.Restart()
		}
		c.Eventually("there is a leader that has caught up", func() bool {
			row, ok := c.Leader().View().Sharing(2, 1)
			return ok && row.Status == fsm.SharingStaged
		})
		// The new sharing comes into force, and the old shares are erased, after each
		// holder itself has seen the check value.
		first := c.Leader()
		for i, m := range append([]*nodetest.Member{first}, clustertest.Others(c, first)...) {
			opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(),
				node.CeremonyOptions{Node: m.ID(), Sample: 1, Sharing: staged.Ref()})
			if err != nil {
				t.Fatal(err)
			}
			c.Approve(opened.ID, 1)
			c.Done(opened.ID)
			row := clustertest.AwaitEnd(c, opened.ID)
			open, err := fsm.ParseCeremonyRequest(row.Open)
			if err != nil {
				t.Fatal(err)
			}
			if p := ceremony.Progress(c.Leader().View(), row, open); i == 0 && (p.Done != 2 || p.Total != 2) {
				t.Errorf("the progress after both proofs: %+v", p)
			}
			if i == len(c.Members)-1 {
				break
			}
			virtualtime.Sleep(time.Second)
			for _, m := range c.Members {
				if files := clustertest.FileNames(m.Config.Memory, "shares/"); len(files) != 2 {
					t.Errorf("%s has %v, and not every holder has reported", m.Name, files)
				}
				if row, _ := m.View().ProvenSharing(); row.Plan.Epoch != 1 {
					t.Errorf("at %s epoch %d is in force, and not every holder has reported", m.Name, row.Plan.Epoch)
				}
			}
		}
		for _, m := range c.Members {
			c.Eventually(m.Name+" erases its old share", func() bool { return len(clustertest.FileNames(m.Config.Memory, "shares/")) == 1 })
		}
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
	})
}

// Rows 13 to 15 of the crash table: an old holder dies while it erases its old share.
func TestCrashWhileErasing(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, point := range clustertest.SampleRows(t, []string{"looking for proofs", "proof written", "share erased"}) {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				defer traced(t, c).follow()
				victim := c.Follower()
				id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
				s := clustertest.HoldAt(victim, point)
				if point == "looking for proofs" {
					s = clustertest.HoldWhen(victim, point, func() bool { _, err := victim.Ceremony(t.Context(), id); return err == nil && closed(victim, id) })
				}
				c.Approve(id, 1)
				c.Done(id)
				s.Kill(c, victim)
				row := clustertest.AwaitProven(t, c, 2)
				clustertest.AwaitOnlyShares(c, row)
				c.Eventually("the cluster knows", func() bool {
					old, _ := c.Leader().View().Sharing(1, 1)
					return len(old.Erased) == 3
				})
			})
		})
	}
}

func closed(m *nodetest.Member, id fsm.CeremonyID) bool {
	row, ok := m.View().Ceremony(id)
	return ok && row.Outcome != fsm.OutcomeOpen
}

// Rows 3 and 4 for a reshare. A dealer that is not a new holder deals again, because
// nobody has seen its first dealing. A recorded dealing cannot be repeated.
func TestCrashOfADealer(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for point, want := range clustertest.SampleCases(t, map[string]fsm.Outcome{
		"dealt":             fsm.OutcomeSuccess,
		"dealing recorded":  fsm.OutcomeLost,
		"release committed": fsm.OutcomeLost,
		"release recorded":  fsm.OutcomeLost,
	}) {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 4, nodetest.Options{})
				defer traced(t, c).follow()
				proven, _ := c.Leader().View().ProvenSharing()
				// The dealers are the first t holders in order of their IDs.
				at := slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m.ID() == proven.Plan.Holders[0].Node })
				victim := c.Members[at]
				var stay []dkek.NodeID
				for i, m := range c.Members {
					if i != at {
						stay = append(stay, m.ID())
					}
				}
				s := clustertest.HoldAt(victim, point)
				opener := c.Members[(at+1)%4]
				id := clustertest.OpenReshare(t, opener, node.CeremonyOptions{Holders: stay})
				c.Approve(id, 1)
				s.Kill(c, victim)
				if row := clustertest.AwaitEnd(c, id); row.Outcome != want {
					t.Fatalf("it ended as %s (%s), want %s", row.Outcome, row.Detail, want)
				}
				if want != fsm.OutcomeSuccess {
					clustertest.AwaitProven(t, c, 1)
					id = clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{Holders: stay})
					c.Approve(id, 1)
					clustertest.AwaitEnd(c, id)
					c.Done(id)
				}
				clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
			})
		})
	}
}

// Row 23: the govern record is committed, but the pins are not written yet.
func TestCrashBeforePins(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		victim := c.Follower()
		s := clustertest.HoldAt(victim, "govern committed")
		fresh := nodetest.NewOperator("fresh")
		proposal := fsm.Proposal{Operators: []fsm.Operator{c.Operators[0].Public(), fresh.Public()}, Approvals: 2}
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		c.Eventually("it saw the record", s.Reached.Load)
		if clustertest.Pinned(victim.Node).Number != 1 {
			t.Fatal("the pins changed too early")
		}
		victim.Restart()
		c.Eventually("the pins follow", func() bool { return clustertest.Pinned(victim.Node).Number == 2 })
	})
}

// possibleDealers returns the nodes that would deal in a reshare if all holders could be reached.
func possibleDealers(n *node.Node) ([]dkek.Holder, error) {
	return ceremony.DealersForTest(clustertest.LocalOf(n).View())
}
