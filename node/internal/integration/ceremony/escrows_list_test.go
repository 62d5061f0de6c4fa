package ceremony_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/escrows"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestAnEarlierEscrowIsListedUntilARekey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, backup := clustertest.StartBackedUp(t)
		createEscrow(c)
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionGood, 3)
		c.Done(openFor(c, []string{"alice", "dave"}, "alice", "dave"))
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionBad, 4)

		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members, backup, operator.Restore{AcceptLoss: true})
		clustertest.WantProtection(c, c.Add(), api.ProtectionDKEKAccess, api.ProtectionBad, 4)
	})
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2})
		clustertest.MakeKey(t, c.Leader(), "k")
		names := []string{c.Operators[0].Name, c.Operators[1].Name}
		c.Done(openFor(c, names, names...))
		setOperators(c, c.Operators[0].Public())
		clustertest.RekeyUpTo(c, api.RekeyRefill)
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionBad, 2)
		clustertest.RekeyUpTo(c, api.RekeyRetire)
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionGood, 0)
	})
}

// Two files of three give the DKEK, although the ceremony never succeeds.
func TestAnUnfinishedEscrowIsListed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		open(c, "alice", "bob")
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionGood, 3)
	})
}

func setOperators(c *nodetest.Cluster, operators ...fsm.Operator) {
	c.T.Helper()
	opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(c.T.Context(), fsm.Proposal{Operators: operators, Approvals: 1},
		node.CeremonyOptions{})
	clustertest.Must(c.T, err)
	c.Approve(opened.ID, 1)
	c.Done(opened.ID)
}

func TestANewOperatorKeyRevokesNoShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 3})
		stays, robbed := c.Operators[0].Public(), c.Operators[1].Public()
		persons := withNewKeys(c, stays.Name, robbed.Name)
		c.Done(openTo(c, persons, stays.Name, robbed.Name))
		setOperators(c, stays)
		setOperators(c, stays, robbed)
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionGood, 2)
		setOperators(c, stays)
		setOperators(c, stays, fsm.Operator{Name: robbed.Name, Public: c.Operators[2].Public().Public})
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionBad, 2)
		c.Done(openTo(c, persons, stays.Name, robbed.Name)) // the operators still trust that age key
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionGood, 2)
	})
}

func TestANewAgeKeyRevokesNoShare(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, backup := clustertest.StartBackedUp(t)
		persons := withNewKeys(c, people...)
		c.Done(openTo(c, persons, people...))
		c.Done(openTo(c, append(withNewKeys(c, "carol"), persons[:2]...), people...))
		clustertest.WantProtection(c, c.Leader(), api.ProtectionDKEKAccess, api.ProtectionBad, 3)

		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members, backup, operator.Restore{AcceptLoss: true})
		clustertest.WantProtection(c, c.Add(), api.ProtectionDKEKAccess, api.ProtectionBad, 3)
	})
}

func TestFullListStillUpdatesItsEntries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := nodetest.Start(t, 1).Leader()
		proven, _ := m.View().ProvenSharing()
		var entries []escrows.Entry
		for i := range escrows.MaxListedForTest + 1 {
			entries = append(entries, escrows.Entry{Record: escrows.Record{Ceremony: fsm.CeremonyID{byte(i)}, KCV: proven.KCV}, Unfinished: true})
		}
		finished := escrows.Entry{Record: entries[0].Record}
		got := escrows.UpdateListForTest(escrows.New(clustertest.LocalOf(m.Node)), m.View(), append(entries, finished))
		if len(got) != escrows.MaxListedForTest || got[0].Unfinished {
			t.Errorf("%d entries, first unfinished: %t; want %d, false", len(got), got[0].Unfinished, escrows.MaxListedForTest)
		}
	})
}
