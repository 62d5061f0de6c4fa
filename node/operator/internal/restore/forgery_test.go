package restore_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
)

func TestARemovedSignerDoesNotCount(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		before := f.view()
		f.save("before.backup", before, f.c)
		f.CrashAll(f.Members[2])
		f.propose(&fsm.MemberRemove{Node: f.c.id})
		after := f.view()
		f.save("after.backup", after, f.a)
		f.CrashAll()
		wantBase(t, f.mustCollect(restore.Options{}), after) // the cluster file still lists c

		forged := f.save("forged.backup", f.fork(before, f.c, addClient("thief")), f.c)
		wantError[*restore.UnusableError](f, restore.Options{})
		wantError[*restore.UnusableError](f, restore.Options{Base: forged})
		wantError[*restore.DivergedError](f, restore.Options{Trust: []string{forged}})
		result := f.mustCollect(restore.Options{Stolen: []string{f.c.name}})
		wantBase(t, result, after)
		wantReview(t, result, "ignored: !"+forged, "it is stolen")
	})
}

func TestAReplacedNodeKeyDoesNotCount(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		before := f.view()
		clustertest.RotateKey(f.Cluster, f.Members[2])
		f.save("after.backup", f.view(), f.a)
		f.CrashAll()
		f.save("forged.backup", f.fork(before, f.c, addClient("thief")), f.c)
		wantError[*restore.UnusableError](f, restore.Options{})
	})
}

func TestSignersThatRemovedEachOtherStopTheRestore(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		before := f.view()
		f.CrashAll()
		genuine, _ := f.replaceMembers(before, "d", f.c)
		f.save("genuine.backup", genuine, f.a)
		forged, _ := f.replaceMembers(before, "e", f.a)
		path := f.save("forged.backup", forged, f.c)
		if mutual := wantError[*restore.MutualRemovalError](f, restore.Options{}); len(mutual.Signers) != 2 {
			t.Error(mutual)
		}
		wantBase(t, f.mustCollect(restore.Options{Stolen: []string{f.c.name}}), genuine)

		// It does not help c to invent a member that removes both a and c.
		clustertest.Must(t, os.Remove(path))
		withInvented, invented := f.replaceMembers(before, "e")
		f.save("forged-1.backup", withInvented, f.c)
		forged, _ = f.replaceMembers(withInvented, "g", f.a, f.c)
		f.save("forged-2.backup", forged, invented)
		wantError[*restore.MutualRemovalError](f, restore.Options{})
	})
}

func TestASignerCountsIfAStateThatCountsListsIt(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		joined, d := f.replaceMembers(f.view(), "d")
		f.CrashAll()
		newest, _ := f.replaceMembers(joined, "e", f.a, f.b, f.c)
		path := f.save("newest.backup", newest, d)
		wantError[*restore.UnusableError](f, restore.Options{})
		wantBase(t, f.mustCollect(restore.Options{Trust: []string{path}}), newest)

		f.save("joined.backup", joined, f.a)
		wantBase(t, f.mustCollect(restore.Options{}), newest)
	})
}

func TestAnUnacceptedMemberDoesNotCount(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.save("forged.backup", f.view(), f.c)
		f.CrashAll()
		f.path = filepath.Join(t.TempDir(), "cluster.json")
		cluster := f.config.Cluster.Cluster
		clustertest.Must(t, clusterfile.WriteAccepted(f.path, cluster.ID, nil))
		wantError[*restore.UnusableError](f, restore.Options{})
	})
}

func TestEveryForgedDifferenceIsInTheReview(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		early := f.view()
		clustertest.MakeKey(t, f.Leader(), "stopped")
		clustertest.Must(t, clustertest.ErrOf(f.Leader().Client().KeyDisable(t.Context(), api.KeyRequest{Key: "stopped"})))
		f.Approve(clustertest.OpenStricterRule(f.Cluster, "stopped", 1), 1)
		clustertest.MakeKey(t, f.Leader(), "paused")
		clustertest.Must(t, clustertest.ErrOf(f.Leader().Client().KeyDisable(t.Context(), api.KeyRequest{Key: "paused"})))
		clustertest.MakeKeys(t, f.Leader(), "z", 12)
		var disableMany, enableMany []fsm.Body
		for key := range f.view().Keys("z", "" /* after */) {
			disableMany = append(disableMany, &fsm.KeyState{Name: key.Name, Disable: true})
			enableMany = append(enableMany, &fsm.KeyState{Name: key.Name})
		}
		genuine := f.fork(f.view(), f.a, disableMany...)
		f.save("genuine.backup", genuine, f.a)
		f.CrashAll()

		// A list of widened access is never shortened.
		f.save("forged.backup", f.fork(genuine, f.c, enableMany...), f.c)
		wantReview(t, f.mustCollect(restore.Options{}), enableMany[len(enableMany)-1].(*fsm.KeyState).Name+"@1")

		var manyClients []fsm.Body
		for i := range 60 {
			manyClients = append(manyClients, addClient(fmt.Sprint("thief-", i)))
		}
		for want, bodies := range map[string][]fsm.Body{
			"!a new client: thief-0,":                    manyClients,
			"!a new client: thief-59,":                   manyClients,
			"!a changed client: app,":                    {&fsm.ClientSet{Fingerprint: f.app.Fingerprint, AddPrefixes: []string{"x"}}},
			"removed clients: app":                       {&fsm.ClientRemove{Fingerprint: f.app.Fingerprint}},
			"!versions that are enabled again: paused@1": {&fsm.KeyState{Name: "paused"}},
			"disabled versions: db@1":                    {&fsm.KeyState{Name: "db", Disable: true}},
			"!deleted or destroyed versions: db@1":       {&fsm.KeyDelete{Name: "db"}},
			"or certificates: db":                        {&fsm.KeyReserve{Name: "db", Through: 9}},
			"other changed records: members":             {&fsm.MemberRemove{Node: f.b.id}},
		} {
			// The forger's second file must not confirm its first.
			forged := f.fork(genuine, f.c, bodies...)
			f.save("forged.backup", forged, f.c)
			f.save("copy.backup", forged, f.c)
			wantReview(t, f.mustCollect(restore.Options{}), want)
		}

		// Nor may the forger confirm a state that a member of its invention signs.
		withInvented, invented := f.replaceMembers(genuine, "d")
		forged := f.fork(withInvented, f.c, addClient("thief"))
		f.save("forged.backup", f.fork(forged, f.c, addClient("harmless")), invented)
		f.save("copy.backup", forged, f.c)
		wantReview(t, f.mustCollect(restore.Options{}), "!a new client: thief,", "given up: !d at")

		// A forger can claim to have settled the genuine history, and so omit its keys. Their rules are signed, and stay.
		forged, err := early.StartIncarnation(fsm.IncarnationTerms{
			Time: genuine.Time(), Incarnation: 9, Index: genuine.Index(), Settled: []fsm.Head{genuine.Head()},
		})
		clustertest.Must(t, err)
		clustertest.Must(t, os.Remove(filepath.Join(f.dir, "copy.backup")))
		f.save("forged.backup", forged, f.c)
		result := f.mustCollect(restore.Options{AcceptLoss: true})
		wantReview(t, result, "!missing versions: paused@1, stopped@1", "and 4 more")
		if result.Merged.Rule("stopped") == nil {
			t.Error("the forger has removed a rule")
		}

		// Without a second signer, the review lists all access.
		wantReview(t, f.mustCollect(restore.Options{From: []string{filepath.Join(f.dir, "genuine.backup")}}),
			"unconfirmed: !no second member", "!client: app,", "!keys without an approval rule: db, paused",
			"!keys that require 1 approval of operator-0")
	})
}

func TestAForgerCannotHideARevocation(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		early := f.view()
		f.save("early.backup", early, f.b)
		f.CrashAll()

		// The forged state continues the genuine one, but gives the client the access that it has in the early one.
		genuine := f.fork(early, f.a, &fsm.ClientSet{Fingerprint: f.app.Fingerprint, Ends: early.Time() + 3_600_000})
		f.save("genuine.backup", genuine, f.a)
		forged := f.fork(genuine, f.c, &fsm.ClientSet{Fingerprint: f.app.Fingerprint, Forever: true})
		f.save("forged.backup", forged, f.c)
		wantReview(t, f.mustCollect(restore.Options{}), "!a changed client: app,")

		// The forger also removes the only member that knows better.
		f.save("forged.backup", f.fork(forged, f.c, &fsm.MemberRemove{Node: f.a.id}), f.c)
		wantReview(t, f.mustCollect(restore.Options{}), "; previously app, user", "on db, until ")
	})
}

func TestAForgerCannotHideMissingKeys(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		early := f.view()
		clustertest.MakeKey(t, f.Leader(), "later")
		genuine := f.view()
		f.save("genuine.backup", genuine, f.a)
		f.CrashAll()
		forged, err := early.StartIncarnation(fsm.IncarnationTerms{
			Time: genuine.Time(), Incarnation: 2, Index: genuine.Index(),
			Lost: []dkek.NodeID{f.a.id, f.b.id}, Settled: []fsm.Head{genuine.Head()},
		})
		clustertest.Must(t, err)
		f.save("forged.backup", forged, f.c)
		wantError[*restore.LossError](f, restore.Options{})
		wantReview(t, f.mustCollect(restore.Options{AcceptLoss: true}), "!missing versions: later@1")
	})
}

func TestGoingBackDisablesLaterVersions(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		base := f.save("monday.backup", f.view(), f.a)
		clustertest.MakeKey(t, f.Leader(), "later")
		f.view()

		result := f.mustCollect(restore.Options{Base: base, Stolen: []string{f.c.name}})
		wantReview(t, result, "given up: !"+f.c.name, "version added: later@1")
		state := finalState(t, result)
		key, _ := state.Key("later")
		if version, _ := state.Version(key.ID, 1); version.State != fsm.Disabled || len(result.Survivors) != 2 {
			t.Errorf("the later version is %v, and there are %d survivors", version.State, len(result.Survivors))
		}
	})
}

func TestTheOperatorsFollowFromTheClusterFile(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		old := f.view()
		base := f.save("old.backup", old, f.a)
		cluster, _ := old.Cluster()
		proposal := fsm.Proposal{Approvals: 1, Operators: cluster.Operators.Operators, Policy: cluster.Policy}
		proposal.Policy.Copies = 1
		change, err := clustertest.CeremoniesOf(f.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(change.ID, 1)
		changed := f.view()
		wantReview(t, f.mustCollect(restore.Options{}), "operators: !signed changes after your cluster file")
		f.config = f.OperatorConfig(0)

		// One member's corrupted copy of the change does not block the restore.
		corrupted := fsm.SignedChangesOf(changed)
		corrupted.Governs[0].Approvals = nil
		encoded, err := corrupted.Encode()
		clustertest.Must(t, err)
		clustertest.WriteFile(f.Members[2].Config.Memory, "later", encoded)
		wantReview(t, f.mustCollect(restore.Options{Base: base}), "!operators changed: 2")

		f.CrashAll()
		wantError[*restore.OperatorsError](f, restore.Options{AcceptLoss: true})

		// The change is signed, so it counts even in a file that does not.
		f.save("stolen.backup", changed, f.c)
		result := f.mustCollect(restore.Options{Stolen: []string{f.c.name}})
		if cluster, _ := finalState(t, result).Cluster(); cluster.Operators.Number != 2 || cluster.Policy.Copies != 1 {
			t.Errorf("the restored state has operator set %d", cluster.Operators.Number)
		}
	})
}
