package restore_test

import (
	"bytes"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
)

// An outdated cluster file leads to members that an earlier restore has given up.
func TestAFencedMemberShowsThatALaterStateExists(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.view()
		f.CrashAll()
		m := f.Members[0]
		clustertest.WriteFile(m.Config.Memory, "fenced", nil)
		clustertest.Must(t, node.Hold(m.Config))
		m.Start()
		wantError[*restore.LossError](f, restore.Options{})
		wantReview(t, f.mustCollect(restore.Options{AcceptLoss: true}), "lost: !"+f.a.name+" was given up by a restore")
	})
}

func TestAChangeOfOperatorsThatOnlyAPinShowsIsALoss(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		old := f.view()
		f.save("old.backup", old, f.a)
		cluster, _ := old.Cluster()
		proposal := fsm.Proposal{Approvals: 1, Operators: cluster.Operators.Operators, Policy: cluster.Policy}
		proposal.Policy.Copies = 1
		change, err := clustertest.CeremoniesOf(f.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(change.ID, 1)
		f.view()
		f.CrashAll()
		clustertest.RemoveFile(f.Members[0].Config.Memory, "later")
		f.holdWithoutLog(f.Members[0])
		wantReview(t, f.mustCollect(restore.Options{AcceptLoss: true}), "lost: !"+f.a.name+" has pinned operator set 2")
	})
}

// The operator's only backup is from the member that forges a state without one of its keys.
func TestAForgerCannotHideTheKeysInItsOwnEarlierBackup(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		early := f.view()
		clustertest.MakeKey(t, f.Leader(), "later")
		genuine := f.view()
		f.save("genuine.backup", genuine, f.c)
		f.CrashAll()
		forged, err := early.StartIncarnation(fsm.IncarnationTerms{
			Time: genuine.Time(), Incarnation: 2, Index: genuine.Index(), Settled: []fsm.Head{genuine.Head()},
		})
		clustertest.Must(t, err)
		f.save("forged.backup", forged, f.c)
		wantReview(t, f.mustCollect(restore.Options{}), "!missing versions: later@1")
	})
}

// A removed member has its node key, and an outdated cluster file still lists it.
func TestARemovedMemberConfirmsNoSharing(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		removed, _ := f.replaceMembers(f.view(), "d", f.a)
		base := f.save("removed.backup", removed, f.b)
		clustertest.Reshare(t, f.Cluster, node.CeremonyOptions{Holders: []dkek.NodeID{f.a.id}})
		f.view()
		f.holdWithoutLog(f.Members[0])
		wantError[*restore.SharingError](f, restore.Options{Base: base, AcceptLoss: true})
	})
}

func TestTheJournalsAreNotSearchedForBackups(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		view := f.view()
		f.save("last.backup", view, f.a)
		f.CrashAll()
		f.path = filepath.Join(f.dir, "cluster.json")
		f.write("cluster.json.plans/person/plan/restore", bytes.Repeat([]byte("LP"), 500))
		wantBase(t, f.mustCollect(restore.Options{}), view)
	})
}

// The member had joined after the backup of an earlier restore, whose state therefore has no record of its removal.
func TestAnOutdatedClusterFileDoesNotReadmitAMemberThatWasGivenUp(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		restored, _ := f.replaceMembers(f.view(), "d")
		f.save("restored.backup", restored, f.a)
		late := f.Add()
		f.view()
		f.config = f.OperatorConfig(0)
		f.holdWithoutLog(late)
		result := f.mustCollect(restore.Options{AcceptLoss: true})
		if len(result.Survivors) != 0 {
			t.Errorf("%s would get the DKEK:\n%s", late.Name, reviewText(result))
		}
	})
}
