package fsm_test

import (
	"bytes"
	"errors"
	"reflect"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

var newClusterNode = newPerson("node-x")

// tryNewCluster returns a new cluster with the lab's state, in which one of people must approve.
func (l *lab) tryNewCluster(people ...person) (*fsm.View, error) {
	terms := l.incarnationTerms()
	terms.Joining = []fsm.NewMember{newMember(newClusterNode)}
	return l.machine.State().StartNewCluster(terms, fsm.OperatorSet{Approvals: 1, Operators: operators(people...)})
}

func (l *lab) newCluster(people ...person) (*fsm.View, *fsm.Cluster) {
	l.t.Helper()
	v, err := l.tryNewCluster(people...)
	if err != nil {
		l.t.Fatal(err)
	}
	_, backupErr := unsignedBackupOf(l.t.(*testing.T), v)
	if err := errors.Join(v.Validate(), fsm.CheckDerived(v), backupErr); err != nil {
		l.t.Fatal(err)
	}
	row, _ := v.Cluster()
	return v, row
}

// withNewKey returns a person with the name of p and another key.
func withNewKey(p person) person {
	renewed := newPerson("renewed " + p.name)
	renewed.name = p.name
	return renewed
}

func TestANewClusterHasTheKeysAndRestrictionsOfTheOriginal(t *testing.T) {
	l := story(t)
	original, alice := l.machine.State(), withNewKey(l.alice)
	before, _ := original.Cluster()
	people := []person{alice, l.bob, newPerson("carol")}
	v, after := l.newCluster(people...)
	if after.ID == before.ID || !slices.Equal(after.RebuiltFrom, []dkek.ClusterID{before.ID}) || v.OriginID() != before.ID {
		t.Errorf("the cluster is %+v", after)
	}
	if !reflect.DeepEqual(after.Policy, before.Policy) || after.Proven.KCV != before.Proven.KCV {
		t.Errorf("the policy or the DKEK has changed: %+v", after)
	}
	if v.Count(fsm.TableMembers) != 1 || v.Count(fsm.TableRemoved)+v.Count(fsm.TableCeremonies) != 0 {
		t.Errorf("row counts %v", v.Snapshot().Header().Counts)
	}

	// Apart from the tables that belong to one cluster, the rows are those of an ordinary restore.
	terms := l.incarnationTerms()
	terms.Joining = []fsm.NewMember{newMember(newClusterNode)}
	for m := range original.Members() {
		terms.Lost = append(terms.Lost, m.ID)
	}
	restored := l.startIncarnation(terms)
	own := []fsm.Table{
		fsm.TableCluster, fsm.TableRemoved, fsm.TableGoverns, fsm.TableSharings, fsm.TableCeremonies, fsm.TableAudit,
		fsm.TableRules, fsm.TableInherited,
	}
	for _, table := range fsm.DifferingTables(restored, v) {
		if !slices.Contains(own, table) {
			t.Errorf("the table %s has changed", table)
		}
	}
	for rule := range original.NewestRules() {
		if rule.RequiresApproval() && v.Rule(rule.Name).Rule.Approvals != rule.Rule.Approvals {
			t.Errorf("%s required %s, and requires %s", rule.Name, rule.Rule, v.Rule(rule.Name).Rule)
		}
	}
	isLostKey := func(o fsm.Operator) bool { return o.Fingerprint() == l.alice.fingerprint() }
	if !slices.ContainsFunc(v.RemovedOperators(), isLostKey) || len(v.DKEKFiles()) != len(original.DKEKFiles()) ||
		len(v.RemovedNodeKeys()) != len(restored.RemovedNodeKeys()) {
		t.Error("the records of past access are incomplete")
	}

	l.continueFrom(original)
	if again, _ := l.newCluster(people...); again.ContentHash() != v.ContentHash() {
		t.Error("another operator computes another state")
	}
	l.now++
	if _, later := l.newCluster(people...); later.ID == after.ID {
		t.Error("a later cluster on the same nodes has the same ID")
	}
}

func TestANewClusterAdaptsTheRulesToItsPeople(t *testing.T) {
	l, dana, erin := withApprovers(t)
	l.signedBy(l.ruleChange("both", 2, l.alice, l.bob), l.alice)
	l.signedBy(l.ruleChange("freed", 1, l.alice), l.alice)
	l.signedBy(l.ruleChange("freed", 0), l.alice)
	alice, carol := withNewKey(l.alice), newPerson("carol")

	v, _ := l.newCluster(alice, l.bob, carol, dana)
	for name, want := range map[string]fsm.KeyRule{
		"both": {Approvals: 2, Approvers: operators(alice, l.bob)},
		"k":    {Approvals: 1, Approvers: operators(dana), Clients: operators(erin)},
	} {
		if got := v.Rule(name); !reflect.DeepEqual(got.Rule, want) || !got.IsInherited() {
			t.Errorf("%s requires %s, want %s", name, got.Rule, want)
		}
	}
	if _, isClient := v.Client(dana.fingerprint()); isClient || v.Rule("freed") != nil {
		t.Error("an operator is also a client, or a removed rule has returned")
	}
	if v, _ = l.newCluster(alice, carol); v.Rule("both").Rule.String() != "2 of alice, carol" {
		t.Errorf("without bob, the rule is %s", v.Rule("both").Rule)
	}
	if _, err := l.tryNewCluster(alice); !errors.Is(err, fsm.WrongState) {
		t.Errorf("with too few approvers: %v", err)
	}
}

func TestOnlyTheFirstRulesOfANewClusterNeedNoSignatures(t *testing.T) {
	l := ruled(t)
	v, _ := l.newCluster(l.alice, l.bob)
	weakened, invented := *v.Rule("k"), *v.Rule("k")
	weakened.Rule.Approvals--
	invented.Name = "other"
	for name, forged := range map[string]*fsm.View{
		"weakened":        fsm.WithRow(v, &weakened),
		"invented":        fsm.WithRow(v, &invented),
		"in the original": fsm.WithRow(l.machine.State(), v.Rule("k")),
	} {
		if err := forged.Validate(); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("%s: %v", name, err)
		}
		if _, err := unsignedBackupOf(t, forged); !errors.Is(err, fsm.ErrBackup) {
			t.Errorf("%s, in a backup: %v", name, err)
		}
	}
}

// The operators are the same, as in a rehearsal, so only the cluster ID separates their signatures.
func TestNeitherClusterAcceptsWhatIsSignedInTheOther(t *testing.T) {
	l := ready(t, 1)
	original := l.machine.State()
	rehearsal, _ := l.newCluster(l.alice, l.bob)
	for _, pair := range [][2]*fsm.View{{original, rehearsal}, {rehearsal, original}} {
		own, _ := pair[0].Cluster()
		other, _ := pair[1].Cluster()
		l.continueFrom(pair[0])
		sign := func(o *fsm.CeremonyRequest) ([]byte, []fsm.Approval) {
			o.Cluster = own.ID
			return l.openCommand(o, l.nodes[0]).Open, []fsm.Approval{l.approval(o, l.alice, fsm.DomainApproval)}
		}
		proposal := l.open(fsm.CeremonyOperatorChange, l.nodes[0])
		proposal.Proposal = &fsm.Proposal{Operators: operators(l.alice), Approvals: 1}
		change := &fsm.OperatorSetRecord{Number: 2}
		change.Open, change.Approvals = sign(proposal)
		rule, ruleApprovals := sign(l.ruleChange("k", 1, l.alice))
		statement := l.restoreStatement()
		statement.Cluster = own.ID
		restore, _ := fsm.EncodeRestoreStatement(statement)
		signature, _ := fsm.SignMessage(l.alice.key, fsm.DomainRestore, restore)

		for _, set := range []fsm.OperatorSet{own.Operators, other.Operators} {
			for name, err := range map[string]error{
				"operator change": second(fsm.VerifyOperatorChange(set, change)),
				"rule":            second(fsm.VerifyRuleChange(set, nil, rule, ruleApprovals)),
				"restore": second(fsm.VerifyRestoreStatement(set, restore,
					[]fsm.Approval{{Operator: l.alice.fingerprint(), Signature: signature}})),
			} {
				if (err == nil) != (set.Cluster == own.ID) {
					t.Errorf("%s of cluster %v in cluster %v: %v", name, own.ID, set.Cluster, err)
				}
			}
		}
		if _, _, err := fsm.Merge(pair[0], pair[1:], fsm.MergeOptions{}); err == nil || pair[0].Contains(pair[1]) {
			t.Errorf("cluster %v is evidence for %v", other.ID, own.ID)
		}
	}

	var backup bytes.Buffer
	if err := rehearsal.WriteBackup(&backup, newClusterNode.id, newClusterNode.key, l.now); err != nil {
		t.Fatal(err)
	}
	first, _ := original.Cluster()
	if b, err := fsm.ReadBackup(&backup); err != nil || b.HasSet(first.Operators) {
		t.Errorf("the rehearsal's backup is unreadable, or has the original's operators: %v", err)
	}
}
