package ceremony_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// exported returns the shares in the t files of an export. It leaves nothing due.
func exported(t *testing.T, c *nodetest.Cluster) (shares []*dkek.Secret) {
	t.Helper()
	id := clustertest.OpenExport(t, c.Leader(), node.CeremonyOptions{Reason: "for the day on which no share is left"})
	c.Approve(id, max(len(c.Operators), 1))
	for _, m := range exporters(c, id) {
		_, share := clustertest.ExportShare(c, m)
		shares = append(shares, share)
		clustertest.ConfirmWritten(c, m, id)
	}
	c.Done(id)
	return shares
}

// loseShares restarts members without the shares that they had.
func loseShares(c *nodetest.Cluster, members ...*nodetest.Member) {
	for _, m := range members {
		m.Crash()
		for _, file := range clustertest.FileNames(m.Config.Memory, "shares/") {
			clustertest.RemoveFile(m.Config.Memory, file)
		}
		m.Start()
	}
	c.Eventually("the loss is known", func() bool {
		lost := 0
		for m := range c.Leader().View().Members() {
			if m.Share != nil && !m.Share.OK {
				lost++
			}
		}
		return lost >= len(members)
	})
}

func openReshareFrom(t *testing.T, m *nodetest.Member, parts ...ceremony.ImportPart) fsm.CeremonyID {
	t.Helper()
	opened, err := clustertest.CeremoniesOf(m.Node).OpenReshareFromFiles(t.Context(), parts, node.CeremonyOptions{Reason: "the shares are lost"})
	if err != nil {
		t.Fatal(err)
	}
	return opened.ID
}

// Two of three holders lose their shares, and the third loses its device. No device can
// be filled then, until the files of an export are entered. After that the DKEK is shared
// again, and the key of which only a blob was left is back. The state shows permanently
// that the DKEK was outside the cluster.
func TestReshareFromFiles(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		clustertest.AwaitDevices(c)
		clustertest.MakeKey(t, c.Leader(), "k")
		shares := exported(t, c)
		before, _ := c.Leader().View().ProvenSharing()
		a, b, target := c.Members[0], c.Members[1], c.Members[2]
		clustertest.BlankDevice(c, target)
		stuck := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID()})
		loseShares(c, a, b)
		if _, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{}); err == nil ||
			!strings.Contains(err.Error(), "cluster change --escrow") {
			t.Errorf("a reshare of one share: %v", err)
		}
		c.Approve(stuck, 2)
		c.Eventually("it cannot gather", func() bool {
			info, err := target.Ceremony(t.Context(), stuck)
			return err == nil && strings.Contains(info.Trouble, a.Name) && strings.Contains(info.Trouble, b.Name)
		})

		id := openReshareFrom(t, c.Follower(), clustertest.ImportPart(a, 1), clustertest.ImportPart(target, 1))
		if _, err := clustertest.CeremoniesOf(a.Node).EnterShares(t.Context(), shares[:1]); !errors.Is(err, fsm.WrongState) {
			t.Errorf("entered before it was approved: %v", err)
		}
		c.Approve(id, 2)
		clustertest.EnterShares(c, a, shares[1])
		clustertest.EnterShares(c, target, shares[0])
		c.Done(id)
		row := clustertest.AwaitProven(t, c, 2)
		if row.Plan.Origin != dkek.Imported || row.KCV != before.KCV || row.Plan.Previous != before.Hash {
			t.Errorf("the sharing in force: %+v, KCV %v", row.Plan, row.KCV)
		}
		clustertest.AwaitOnlyShares(c, row)
		if row := clustertest.AwaitEnd(c, stuck); row.Outcome != fsm.OutcomeVoid {
			t.Errorf("the ceremony that needed the lost shares ended as %q", row.Outcome)
		}

		clustertest.ReplaceDevice(t, c, target, "k")
		id = clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 2)
		c.Done(id)
		if row := clustertest.AwaitProven(t, c, 3); row.Plan.Origin != dkek.Imported || row.KCV != before.KCV {
			t.Errorf("after a reshare: origin %s, KCV %v", row.Plan.Origin, row.KCV)
		}
	})
}

// Files that are not the DKEK in force change nothing. If one person enters all of them,
// that person is told at once. The same holds if several people enter them, or if a
// dealer deals something else. The right files can be used afterwards, at the same nodes.
func TestReshareFromOtherFiles(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		shares := exported(t, c)
		before, _ := c.Leader().View().ProvenSharing()
		a, b := c.Members[0], c.Members[1]
		loseShares(c, a, b)

		id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(a, 2))
		c.Approve(id, 1)
		c.Eventually("it is told at once", func() bool {
			_, err := clustertest.CeremoniesOf(a.Node).EnterShares(t.Context(), []*dkek.Secret{shares[0], secret.Random(dkek.Size)})
			if err != nil && !errors.Is(err, fsm.WrongState) && (!errors.Is(err, fsm.Conflict) || !strings.Contains(err.Error(), before.KCV.String())) {
				t.Fatalf("another DKEK at one node: %v", err)
			}
			return errors.Is(err, fsm.Conflict)
		})
		denied(t, c, id)

		try := func(what string, first, second *dkek.Secret) *fsm.Ceremony {
			id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(a, 1), clustertest.ImportPart(b, 1))
			c.Approve(id, 1)
			clustertest.EnterShares(c, a, first)
			clustertest.EnterShares(c, b, second)
			row := clustertest.AwaitEnd(c, id)
			if now, _ := c.Leader().View().ProvenSharing(); what != "" &&
				(row.Outcome != fsm.OutcomeFailed || !strings.Contains(row.Detail, "share file") || now.Ref() != before.Ref()) {
				t.Fatalf("%s: %s (%s), in force is %d.%d", what, row.Outcome, row.Detail, now.Plan.Epoch, now.Plan.Attempt)
			}
			return row
		}
		try("another DKEK's file", shares[0], secret.Random(dkek.Size))
		try("one file at two nodes", shares[0], shares[0].Clone())
		lies := true
		clustertest.OnFailpoint(a.Node, func(_ context.Context, point string) error {
			if point == "dealt" && lies {
				return dealWrongly(a.Node)
			}
			return nil
		})
		try("a dealer that deals something else", shares[0], shares[1])
		lies = false
		if files := clustertest.FileNames(c.Members[2].Config.Memory, "shares/"); len(files) == 0 {
			t.Error("the one share that was left is gone")
		}
		if row := try("", shares[0], shares[1]); row.Outcome != fsm.OutcomeSuccess {
			t.Fatalf("the right files: %s: %s", row.Outcome, row.Detail)
		}
		now, _ := c.Leader().View().ProvenSharing()
		clustertest.AwaitOnlyShares(c, now)
	})
}

func denied(t *testing.T, c *nodetest.Cluster, id fsm.CeremonyID) {
	t.Helper()
	row, _ := c.Leader().View().Ceremony(id)
	o := c.Operators[0]
	signature, err := fsm.SignMessage(o.Key, fsm.DomainDeny, row.Open)
	if err == nil {
		err = c.Leader().Deny(t.Context(), id, fsm.Approval{Operator: o.Public().Fingerprint(), Signature: signature}, "")
	}
	if err != nil {
		t.Fatal(err)
	}
	clustertest.AwaitEnd(c, id)
}

// Rows 3 to 15 of the crash table for a reshare from files: it is lost or succeeds, and
// it can always be opened again.
func TestCrashInReshareFromFiles(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for point, want := range clustertest.SampleCases(t, map[string]fsm.Outcome{
		"dealt":             fsm.OutcomeLost,
		"dealing recorded":  fsm.OutcomeLost,
		"release committed": fsm.OutcomeLost,
		"some sub-shares":   fsm.OutcomeLost,
		"bundle written":    fsm.OutcomeLost,
		"acknowledged":      fsm.OutcomeLost,
		"gathered":          fsm.OutcomeLost,
		"device ready":      fsm.OutcomeLost,
		"proof committed":   fsm.OutcomeSuccess,
		"proof written":     fsm.OutcomeSuccess,
		"share erased":      fsm.OutcomeSuccess,
	}) {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				clustertest.MakeKey(t, c.Leader(), "k")
				shares := exported(t, c)
				before, _ := c.Leader().View().ProvenSharing()
				victim, other := c.Follower(), c.Leader()
				for _, m := range c.Members {
					if m != victim && m != other {
						loseShares(c, m)
					}
				}
				s := clustertest.HoldAt(victim, point)
				run := func() fsm.CeremonyID {
					id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(victim, 1), clustertest.ImportPart(other, 1))
					c.Approve(id, 1)
					clustertest.EnterShares(c, victim, shares[0])
					clustertest.EnterShares(c, other, shares[1])
					return id
				}
				id := run()
				s.Kill(c, victim)
				if row := clustertest.AwaitEnd(c, id); row.Outcome != want {
					t.Fatalf("it ended as %s (%s), want %s", row.Outcome, row.Detail, want)
				}
				if want == fsm.OutcomeLost {
					c.Done(run())
				}
				row := clustertest.AwaitProven(t, c, func() uint64 { now, _ := c.Leader().View().ProvenSharing(); return now.Plan.Epoch }())
				if row.KCV != before.KCV || row.Plan.Epoch == before.Plan.Epoch {
					t.Errorf("epoch %d, KCV %v, want %v", row.Plan.Epoch, row.KCV, before.KCV)
				}
				clustertest.AwaitOnlyShares(c, row)
			})
		})
	}
}

// If a dealer neither opened the reshare nor receives a share, the entered shares are only
// in its memory. When they are lost, it reports that, and nobody waits for the expiry.
func TestADealerThatReceivesNothingIsRestarted(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 4)
		clustertest.MakeKey(t, c.Leader(), "k")
		shares := exported(t, c)
		opener, dealer := c.Leader(), c.Follower()
		var holders []dkek.NodeID
		for _, m := range clustertest.Others(c, dealer) {
			holders = append(holders, m.ID())
		}
		opened, err := clustertest.CeremoniesOf(opener.Node).OpenReshareFromFiles(t.Context(), []ceremony.ImportPart{clustertest.ImportPart(dealer, 1),
			clustertest.ImportPart(opener, len(shares)-1)}, node.CeremonyOptions{Holders: holders, Expires: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		s := clustertest.HoldAt(dealer, "dealing recorded")
		c.Approve(opened.ID, 1)
		clustertest.EnterShares(c, dealer, shares[0])
		s.Kill(c, dealer)
		if row := clustertest.AwaitEnd(c, opened.ID); row.Outcome != fsm.OutcomeLost || row.Detail != "at "+dealer.Name {
			t.Errorf("it ended as %s: %s", row.Outcome, row.Detail)
		}
	})
}

// If no member has a device to prove the new shares, they are staged, as in any reshare.
// The rest of the old shares stays until drills have proven the new ones.
func TestReshareFromFilesWithoutADeviceForIt(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		shares := exported(t, c)
		for _, m := range c.Members {
			clustertest.MakeHardware(m)
		}
		loseShares(c, c.Members[0], c.Members[1])
		id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(c.Members[0], 2))
		c.Approve(id, 1)
		clustertest.EnterShares(c, c.Members[0], shares...)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeUnproven {
			t.Fatalf("it ended as %s: %s", row.Outcome, row.Detail)
		}
		if files := clustertest.FileNames(c.Members[2].Config.Memory, "shares/"); len(files) != 2 {
			t.Errorf("the node that had one has %v", files)
		}
		card := newScratchCard()
		for _, m := range c.Members {
			m.Crash()
			m.Config.OpenScratch = card.open
			m.Start()
		}
		staged, _ := c.Leader().View().Sharing(2, 1)
		for _, m := range c.Members {
			opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID(), Sharing: staged.Ref()})
			if err != nil {
				t.Fatal(err)
			}
			c.Approve(opened.ID, 1)
			c.Done(opened.ID)
		}
		if row := clustertest.AwaitProven(t, c, 2); row.Plan.Origin != dkek.Imported {
			t.Errorf("origin %s", row.Plan.Origin)
		}
	})
}

// typedAtTwo shares the DKEK again from two shares, which are entered at one member each.
func typedAtTwo(t *testing.T, c *nodetest.Cluster, shares []*dkek.Secret, a, b *nodetest.Member) *fsm.SharingRow {
	t.Helper()
	id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(a, 1), clustertest.ImportPart(b, 1))
	c.Approve(id, 1)
	clustertest.EnterShares(c, a, shares[0])
	clustertest.EnterShares(c, b, shares[1])
	c.Done(id)
	row, _ := c.Leader().View().ProvenSharing()
	return row
}

// filled provisions the blank devices of members, and checks that they then have the key k.
func filled(t *testing.T, c *nodetest.Cluster, members ...*nodetest.Member) {
	t.Helper()
	for _, m := range members {
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: m.ID()})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.CheckSignAt(t, m, "k")
	}
}

// Two of three machines are destroyed with their shares, and the third continues alone. With
// the files of an export it becomes a full cluster again, whose new devices have the keys.
func TestReshareFromFilesAfterARecovery(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		shares := exported(t, c)
		before, _ := c.Leader().View().ProvenSharing()
		last := c.Members[2]
		clustertest.AwaitKeyCount(c, last, 1)
		c.CrashAll()
		clustertest.RestoreSurvivors(t, c, last)
		first, second := c.Add(), c.Add()
		if row := typedAtTwo(t, c, shares, last, second); row.KCV != before.KCV || row.Plan.Threshold != 2 || len(row.Plan.Holders) != 3 {
			t.Errorf("in force: %+v, KCV %v", row.Plan, row.KCV)
		}
		filled(t, c, first, second)
	})
}

// Wrong files at the nodes of all holders do not make their shares suspect: they can still deal.
func TestWrongFilesDoNotSpeakAgainstHolders(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 2)
		a, b := c.Members[0], c.Members[1]
		id := openReshareFrom(t, c.Leader(), clustertest.ImportPart(a, 1), clustertest.ImportPart(b, 1))
		c.Approve(id, 1)
		clustertest.EnterShares(c, a, secret.Random(dkek.Size))
		clustertest.EnterShares(c, b, secret.Random(dkek.Size))
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeFailed {
			t.Fatalf("it ended as %s: %s", row.Outcome, row.Detail)
		}
		id = clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		if info, err := c.Leader().Ceremony(t.Context(), id); err != nil || info.Terms.Purpose != "" {
			t.Errorf("operators are warned: %+v, %v", info, err)
		}
		c.Approve(id, 1)
		c.Done(id)
		if row, _ := c.Leader().View().ProvenSharing(); row.Plan.Origin != dkek.Dealt {
			t.Errorf("origin %s", row.Plan.Origin)
		}
	})
}

// All logs, shares and devices are lost. A backup is restored without a share, and the
// files of an export bring the keys back.
func TestRestoreWithoutAShareAndReshareFromFiles(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		shares := exported(t, c)
		before, _ := c.Leader().View().ProvenSharing()
		file := clustertest.Backup(t, c)
		clustertest.LoseLogs(c)
		for _, m := range c.Members {
			for _, share := range clustertest.FileNames(m.Config.Memory, "shares/") {
				clustertest.RemoveFile(m.Config.Memory, share)
			}
			m.NewDevice()
		}
		wantText(t, fmt.Sprint(clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})), "too few DKEK shares")
		if row := typedAtTwo(t, c, shares, c.Members[0], c.Members[1]); row.KCV != before.KCV || row.Plan.Origin != dkek.Imported {
			t.Errorf("in force: %+v, KCV %v", row.Plan, row.KCV)
		}
		filled(t, c, c.Members...)
	})
}

// The host has removed the servers of so many holders that the others cannot reshare, so their custodians stay members.
// Share files give the remaining member a share, and the others can then be removed.
func TestReshareFromFilesWithoutTheHostsServers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Hosted: true, Configure: func(m *nodetest.Member) { m.Config.RemoveAfter = time.Minute }})
		last := c.Leader()
		clustertest.MakeKey(t, last, "k")
		shares := exported(t, c)
		for _, m := range clustertest.Others(c, last) {
			clustertest.Must(t, last.Embedder.RemoveServer(raft.ServerID(m.Name), 0, time.Second).Error())
		}
		virtualtime.Sleep(2 * time.Minute)
		remaining := node.CeremonyOptions{Holders: []dkek.NodeID{last.ID()}}
		if _, err := clustertest.CeremoniesOf(last.Node).OpenReshare(t.Context(), remaining); err == nil || last.View().Count(fsm.TableMembers) != 3 {
			t.Fatalf("a reshare without files: %v, with %d members", err, last.View().Count(fsm.TableMembers))
		}
		opened, err := clustertest.CeremoniesOf(last.Node).OpenReshareFromFiles(t.Context(), []ceremony.ImportPart{clustertest.ImportPart(last, 2)}, remaining)
		clustertest.Must(t, err)
		c.Approve(opened.ID, 1)
		clustertest.EnterShares(c, last, shares...)
		c.Done(opened.ID)
		c.Eventually("the others are removed", func() bool { return last.View().Count(fsm.TableMembers) == 1 })
		clustertest.CheckSignAt(t, last, "k")
	})
}
