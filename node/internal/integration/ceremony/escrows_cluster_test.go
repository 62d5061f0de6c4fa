package ceremony_test

import (
	"context"
	"crypto/sha256"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/escrows"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

var people = []string{"alice", "bob", "carol"}

// open opens and approves an escrow for any two of the people, and writes the files of these.
func open(c *nodetest.Cluster, written ...string) fsm.CeremonyID {
	c.T.Helper()
	return openFor(c, people, written...)
}

func openFor(c *nodetest.Cluster, people []string, written ...string) fsm.CeremonyID {
	c.T.Helper()
	return openTo(c, withNewKeys(c, people...), written...)
}

func withNewKeys(c *nodetest.Cluster, people ...string) (persons []fsm.EscrowPerson) {
	for _, name := range people {
		identity, err := testage.GenerateIdentity()
		clustertest.Must(c.T, err)
		persons = append(persons, fsm.EscrowPerson{Name: name, Recipient: identity.Recipient().String()})
	}
	return persons
}

func openTo(c *nodetest.Cluster, persons []fsm.EscrowPerson, written ...string) fsm.CeremonyID {
	c.T.Helper()
	m := c.Leader()
	opened, err := clustertest.CeremoniesOf(m.Node).OpenEscrow(c.T.Context(), persons, node.CeremonyOptions{Threshold: 2, Expires: time.Minute})
	clustertest.Must(c.T, err)
	c.Approve(opened.ID, 1)
	for _, name := range written {
		c.Eventually("the file of "+name+" is written", func() bool {
			file, err := clustertest.CeremoniesOf(m.Node).BuildEscrowFile(c.T.Context(), clustertest.Self(m.Node), opened.ID, name)
			return err == nil && clustertest.CeremoniesOf(m.Node).RecordFileWritten(c.T.Context(), opened.ID, name, sha256.Sum256(file)) == nil
		})
	}
	return opened.ID
}

func createEscrow(c *nodetest.Cluster) fsm.CeremonyID {
	c.T.Helper()
	id := open(c, people...)
	c.Done(id)
	return id
}

// shows checks that every member shows an escrow, and does not warn.
func shows(c *nodetest.Cluster, id fsm.CeremonyID) {
	c.T.Helper()
	for _, m := range c.Members {
		var alone api.DKEK
		clustertest.Call(c, m, api.DKEKStatus, nil, &alone)
		status, warning := clustertest.StatusOn(c, m, api.TopicEscrow)
		for _, e := range []*api.Escrow{alone.Escrow, status.DKEK.Escrow} {
			if e == nil || e.Ceremony != id.String() || e.Threshold != 2 || !slices.Equal(e.People, people) || e.At.IsZero() || warning != "" {
				c.T.Errorf("%s shows %+v, and warns %q", m.Name, e, warning)
			}
		}
	}
}

// showsNone checks that a member shows no escrow, and that its warning has a text, or that there is none.
func showsNone(c *nodetest.Cluster, m *nodetest.Member, want string) {
	c.T.Helper()
	status, warning := clustertest.StatusOn(c, m, api.TopicEscrow)
	if status.DKEK.Escrow != nil || !strings.Contains(warning, want) || want == "" && warning != "" {
		c.T.Errorf("%s shows %+v, and warns %q, want %q", m.Name, status.DKEK.Escrow, warning, want)
	}
}

func TestOnlyAWrittenEscrowCounts(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		showsNone(c, c.Follower(), "if the nodes lose 2 shares of 3, no device can be replaced")
		open(c, "alice", "bob")
		showsNone(c, c.Follower(), "run nodectl dkek escrow (docs/tasks/escrow.md)")
		virtualtime.Sleep(2 * time.Minute) // it expires
		showsNone(c, c.Follower(), "no escrow")

		first := createEscrow(c)
		shows(c, first)
		reshare, err := clustertest.CeremoniesOf(c.Leader().Node).OpenReshare(t.Context(), node.CeremonyOptions{})
		clustertest.Must(t, err)
		c.Approve(reshare.ID, 1)
		c.Done(reshare.ID)
		shows(c, first)
		shows(c, createEscrow(c))
	})
}

func TestShareFilesEndTheWarning(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		m := c.Leader()
		showsNone(c, m, "")
		cards := clustertest.NewExistingCards(t, 2)
		id := clustertest.OpenImport(t, m, cards.KCV, clustertest.ImportPart(m, 2))
		c.Approve(id, 1)
		clustertest.EnterShares(c, m, cards.Shares...)
		c.Done(id)
		showsNone(c, m, "")

		c = nodetest.Start(t, 1)
		m = c.Leader()
		id = clustertest.OpenExport(t, m, node.CeremonyOptions{})
		c.Approve(id, 1)
		clustertest.ExportShare(c, m)
		showsNone(c, m, "if the nodes lose 1 share of 1,")
		clustertest.ConfirmWritten(c, m, id)
		c.Done(id)
		showsNone(c, m, "")
	})
}

// The backup is from before the escrow. A node that joins later learns of it from the members, and
// believes none that contradicts its state.
func TestEscrowOutlastsARestore(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, backup := clustertest.StartBackedUp(t)
		id := createEscrow(c)
		shows(c, id)
		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members, backup, operator.Restore{AcceptLoss: true})
		if _, ok := c.Leader().View().Ceremony(id); ok {
			t.Fatal("the backup has the escrow")
		}
		c.Add()
		shows(c, id)

		proven, _ := c.Leader().View().ProvenSharing()
		for _, lie := range []escrows.Record{
			{Incarnation: c.Leader().View().Incarnation(), Index: 1, KCV: proven.KCV},
			{Incarnation: 1, Index: 1 << 40, KCV: dkek.KCV{1}},
			{Incarnation: 1, Index: 1 << 40, KCV: proven.KCV, Time: time.Now().Add(time.Hour).UnixMilli()},
		} {
			local.Handle(clustertest.LocalOf(c.Members[0].Node), escrows.Method, func(context.Context, *fsm.Member, local.Empty) (escrows.History, error) {
				return escrows.History{Escrow: &lie}, nil
			})
			shows(c, id)
		}
	})
}

func TestEscrowOutlastsItsCeremony(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var ahead atomic.Int64
		c := nodetest.StartWith(t, 1, nodetest.Options{
			Now:       func(int) time.Time { return time.Now().Add(time.Duration(ahead.Load())) },
			Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(12) }, // later versions retain the ceremony
		})
		id, first := createEscrow(c), c.Members[0]
		for range fsm.MaxRetainedCeremonies {
			ahead.Add(int64(10 * time.Second))
			cluster, _ := first.View().Cluster()
			proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 1, Policy: cluster.Policy}
			opened, err := clustertest.CeremoniesOf(first.Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{Expires: 5 * time.Second})
			clustertest.Must(t, err)
			c.Approve(opened.ID, 1)
		}
		if _, ok := first.View().Ceremony(id); ok {
			t.Fatal("the escrow is not forgotten")
		}
		first.Close()
		list := clustertest.ReadFile(first.Config.Memory, "escrow-list")
		clustertest.RemoveFile(first.Config.Memory, "escrow-list") // as after an upgrade from 0.4.0
		first.Start()
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionUnknown, 3)
		first.Close()
		clustertest.WriteFile(first.Config.Memory, "escrow-list", list)
		first.Start()
		clustertest.WantProtection(c, c.Add(), api.ProtectionDKEKAccess, api.ProtectionGood, 3)
		shows(c, id)
	})
}
