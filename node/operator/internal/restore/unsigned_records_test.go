package restore_test

import (
	"crypto/rand"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// A cluster's first policy has no signatures, and neither have the rules with which a new cluster starts.

func newSigner(name string) (signer, fsm.NewMember) {
	identity := nodetest.NewOperator(name)
	s := signer{name: name, key: identity.Key}
	rand.Read(s.id[:])
	return s, fsm.NewMember{ID: s.id, Name: name, Public: identity.Public().Public, Addr: name + ":7400"}
}

// startNewCluster returns the first state of a new cluster with the keys of view, and options that restore it.
func startNewCluster(t *testing.T, view *fsm.View, members ...fsm.NewMember) (*fsm.View, restore.Options) {
	original, _ := view.Cluster()
	terms := fsm.IncarnationTerms{Time: view.Time(), Incarnation: 2, Index: view.Index() + 1, Joining: members}
	state, err := view.StartNewCluster(terms, original.Operators)
	clustertest.Must(t, err)

	cluster, _ := state.Cluster()
	file := &client.ClusterFile{Operators: new(trust.OperatorSetToWire(cluster.Operators))}
	file.Cluster = api.Cluster{ID: cluster.ID.String(), Incarnation: cluster.Incarnation}
	for m := range state.Members() {
		file.Cluster.Members = append(file.Cluster.Members,
			api.Endpoint{ID: m.ID.String(), Name: m.Name, Address: m.Addr, Fingerprint: m.Fingerprint.String()})
	}
	return state, restore.Options{NewCluster: &restore.NewCluster{Original: &trust.Store{File: file}}}
}

// forgeFromScratch returns a state that has the ID and the operators of genuine, and claims to have settled it.
func (f *fixture) forgeFromScratch(genuine *fsm.View, by fsm.NewMember, policy fsm.Policy) *fsm.View {
	cluster, _ := genuine.Cluster()
	by.ReadsTo = fsm.CommandVersion
	header := fsm.Header{Time: genuine.Time(), Actor: fsm.Actor{Who: fsm.FingerprintOf(by.Public), Node: by.ID}}
	rand.Read(header.Request[:])
	command, err := fsm.Encode(fsm.Command{Header: header, Body: &fsm.Init{
		Cluster: cluster.ID, Name: cluster.Name, Member: by, Policy: policy,
		Operators: cluster.Operators.Operators, Approvals: cluster.Operators.Approvals,
	}})
	clustertest.Must(f.t, err)
	machine := fsm.New()
	if result := machine.Apply(1, command); result.Err != nil {
		f.t.Fatal(result.Err)
	}
	forged, err := machine.State().StartIncarnation(fsm.IncarnationTerms{
		Time: genuine.Time(), Incarnation: genuine.Incarnation() + 1, Index: genuine.Index() + 1,
		Settled: []fsm.Head{genuine.Head()},
	})
	clustertest.Must(f.t, err)
	return forged
}

func TestAForgerCannotOmitTheFirstRulesOfANewCluster(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.Approve(clustertest.OpenStricterRule(f.Cluster, "db", 1), 1)
		honest, honestMember := newSigner("honest")
		forger, forgingMember := newSigner("forger")
		genuine, options := startNewCluster(t, f.view(), honestMember, forgingMember)
		f.save("genuine.backup", genuine, honest)
		f.mustCollect(options)

		cluster, _ := genuine.Cluster()
		path := f.save("forged.backup", f.forgeFromScratch(genuine, forgingMember, cluster.Policy), forger)
		options.AcceptLoss = true
		wantUnreviewed(f, options, path, "--stolen")
		options.Stolen = []string{forger.name}
		wantBase(t, f.mustCollect(options), genuine)
	})
}

func TestOneSignerChangesNoPolicyWithoutAReview(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.isUnattended = true
		genuine := f.view()
		f.CrashAll()
		f.save("genuine.backup", genuine, f.a)
		cluster, _ := genuine.Cluster()
		policy := cluster.Policy
		policy.DeleteWait = time.Minute.Milliseconds()
		m, _ := genuine.Member(f.c.id)
		forger := fsm.NewMember{ID: m.ID, Name: m.Name, Public: m.Public, Addr: m.Addr}
		f.save("forged.backup", f.forgeFromScratch(genuine, forger, policy), f.c)
		wantUnreviewed(f, restore.Options{AcceptLoss: true, Lost: []string{"db@1"}}, "another policy", "--trust")
	})
}
