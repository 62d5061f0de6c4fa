package restore_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

func TestARoutineRestoreHasAShortReview(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.save("old.backup", f.view(), f.b)
		clustertest.MakeKey(t, f.Leader(), "later")
		newest := f.view()
		f.CrashAll(f.Members[1:]...)

		result := f.mustCollect(restore.Options{})
		wantBase(t, result, newest)
		wantReview(t, result, "base: the log of "+f.a.name, "new keys: later")
		lines := result.Review()
		if len(lines) > 5 || lines[0].Label != "given up" || lines[1].Label != "given up" {
			t.Error("the review must be short, and begin with the two lost members")
		}
		if len(result.Survivors) != 1 || result.Survivors[0].Name != f.a.name || len(result.Lost) != 2 {
			t.Errorf("got %d survivors and the lost members %v", len(result.Survivors), result.Lost)
		}

		// An operator without the older backup computes the same state.
		other := f.mustCollect(restore.Options{From: []string{}})
		if finalState(t, result).Digest() != finalState(t, other).Digest() {
			t.Error("a contained backup has changed the state")
		}
	})
}

func TestANewerBackupOutranksTheSurvivor(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.view()
		f.CrashAll(f.Members[2])
		f.propose(&fsm.ClientRemove{Fingerprint: f.app.Fingerprint})
		clustertest.MakeKey(t, f.Leader(), "later")
		f.save("copy/of/copy/newest", f.view(), f.a)
		clustertest.Must(t, os.Symlink(f.dir, filepath.Join(f.dir, "copy", "cycle")))
		f.CrashAll()
		f.Members[2].Start()

		result := f.mustCollect(restore.Options{})
		state := finalState(t, result)
		if _, hasKey := state.Key("later"); !hasKey || hasClient(state, f.app) {
			t.Errorf("the changes in the backup were undone:\n%s", reviewText(result))
		}

		// Each of two operators can tell who has the newer file.
		without := f.mustCollect(restore.Options{From: []string{}})
		behind, _ := errors.AsType[*restore.DifferenceError](without.ExplainDifference(result.Heads))
		ahead, _ := errors.AsType[*restore.DifferenceError](result.ExplainDifference(without.Heads))
		if len(behind.AuthorOnly) != 1 || len(behind.CallerOnly) != 0 {
			t.Errorf("without the backup: %v", behind)
		}
		if len(ahead.AuthorOnly) != 0 || len(ahead.CallerOnly) != 1 {
			t.Errorf("with the backup: %v", ahead)
		}
	})
}

func TestALostVersionNumberIsSkipped(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.save("old.backup", f.view(), f.a)
		_, err := f.Leader().Client().KeyRotate(client.WithRequestID(t.Context(), clustertest.RequestID(1)), api.KeyRequest{Key: "db"})
		clustertest.Must(t, err)
		f.CrashAll()

		state := finalState(t, f.mustCollect(restore.Options{}))
		if key, _ := state.Key("db"); state.NextVersion(key) <= 2 {
			t.Errorf("the next version is %d", state.NextVersion(key))
		}
	})
}

func TestARehearsalNeverOutranksTheOriginal(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		original := f.view()
		rehearsal := nodetest.StartWith(t, 1, nodetest.Options{Blank: true, RebuiltFrom: []dkek.ClusterID{f.Leader().Cluster()}})
		for rehearsal.Leader().View().Index() <= original.Index() {
			rehearsal.Client()
		}
		path := f.save("rehearsal.backup", rehearsal.Leader().View(), signerOf(rehearsal.Leader()))
		f.CrashAll()
		if _, err := f.collect(restore.Options{}); !errors.Is(err, restore.ErrNoState) {
			t.Errorf("with only the rehearsal: %v", err)
		}

		f.save("original.backup", original, f.a)
		result := f.mustCollect(restore.Options{})
		wantBase(t, result, original)
		wantReview(t, result, "ignored: !1 backup of another cluster: "+path)
		if _, err := f.collect(restore.Options{Trust: []string{path}}); !errors.Is(err, session.ErrInvalid) {
			t.Errorf("with the rehearsal trusted: %v", err)
		}
	})
}

func TestAnUnreadableFileThatMayBeNewerStopsTheRestore(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		older := encodeBackup(t, f.view(), f.a)
		f.view()
		clustertest.MakeKey(t, f.Leader(), "later")
		view := f.view()
		intact := encodeBackup(t, view, f.a)
		f.write("intact.backup", intact)
		f.write("older.backup", older[:len(older)-1])
		f.write("partial.backup", intact[:len(intact)/2])
		f.write("notes.txt", []byte("the backups of the cluster"))
		f.CrashAll()
		wantReview(t, f.mustCollect(restore.Options{}), "2 older, unreadable backups")

		newer := encodeBackup(t, f.fork(view, f.a, addClient("x")), f.a)
		behindButLater := encodeBackup(t, clustertest.ReadBackup(t, older).Machine.State(), f.a)
		for name, content := range map[string][]byte{
			"sub/truncated":    newer[:len(newer)-1],
			".hidden":          newer[:len(newer)-1],
			"headless.backup":  newer[20:],
			"rolled-back.copy": behindButLater[:len(behindButLater)-1],
		} {
			path := f.write(name, content)
			unusable := wantError[*restore.UnusableError](f, restore.Options{AcceptLoss: true})
			if len(unusable.Files) != 1 || unusable.Files[0].Name != path {
				t.Errorf("%s: %v", name, unusable)
			}
			clustertest.Must(t, os.Remove(path))
		}
	})
}

func TestContainedBackupsAreNotLoaded(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		const files = 30
		view := f.view()
		for i := range files {
			view = f.fork(view, f.a, addClient(fmt.Sprint("client-", i)))
			f.save(fmt.Sprint(i, ".backup"), view, []signer{f.a, f.b, f.c}[i%3])
		}
		f.CrashAll()
		wantBase(t, f.mustCollect(restore.Options{}), view)
		// Besides verifying each file, it queries the members, and loads each signer's newest state, the witness twice,
		// and the previous state of the base's signer.
		if want := files + 1 + 3 + 3; f.reads != want {
			t.Errorf("got %d slow tasks, want %d", f.reads, want)
		}
	})
}

func TestADivergedSurvivorIsMerged(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		other := f.fork(f.view(), f.b, &fsm.ClientRemove{Fingerprint: f.app.Fingerprint})
		path := f.save("other.backup", other, f.b)
		clustertest.MakeKey(t, f.Leader(), "later")
		f.view()
		f.CrashAll(f.Members[1:]...)

		diverged := wantError[*restore.DivergedError](f, restore.Options{})
		if len(diverged.Histories) != 2 || len(diverged.Histories[1].Differences) == 0 {
			t.Errorf("the error does not show the differences: %v", diverged)
		}
		for _, base := range []string{path, f.a.name} {
			result := f.mustCollect(restore.Options{Base: base})
			state := finalState(t, result)
			if _, hasKey := state.Key("later"); !hasKey || hasClient(state, f.app) {
				t.Errorf("with the base %s, a change was undone:\n%s", base, reviewText(result))
			}
		}
		wantReview(t, f.mustCollect(restore.Options{Base: f.a.name}), "client removed, unless you add --reinstate NAME: app")

		result := f.mustCollect(restore.Options{Base: f.a.name, Reinstate: []string{"app"}})
		wantReview(t, result, "!reinstated in spite of client removed: app")
		state := finalState(t, result)
		if !hasClient(state, f.app) {
			t.Error("the client was not reinstated")
		}
		if !state.Contains(other) {
			t.Error("a second restore would merge the other history again")
		}
		if _, err := f.collect(restore.Options{Base: f.a.name, Reinstate: []string{"ap"}}); !errors.Is(err, session.ErrInvalid) {
			t.Errorf("with a misspelt name: %v", err)
		}
	})
}

func TestALossMustBeAccepted(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.save("old.backup", f.view(), f.a)
		clustertest.MakeKey(t, f.Leader(), "later")
		f.view()
		f.holdWithoutLog(f.Members[0])

		wantError[*restore.LossError](f, restore.Options{})
		wantReview(t, f.mustCollect(restore.Options{AcceptLoss: true}), "lost: !"+f.a.name+" knows of ")

		f.CrashAll()
		f.config.Cluster.Cluster.Incarnation++
		wantError[*restore.LossError](f, restore.Options{})
	})
}

func TestAConflictingVersionIsALoss(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		early := f.view()
		clustertest.MakeKey(t, f.Leader(), "donor")
		material := clustertest.FirstVersion(f.Leader(), "donor").Material
		maker := f.a
		for _, m := range []signer{f.b, f.c} {
			if m.id == material.Maker {
				maker = m
			}
		}
		other := f.save("other.backup", f.fork(early, maker, &fsm.KeyRotate{Name: "db", Material: material}), maker)
		_, err := f.Leader().Client().KeyRotate(client.WithRequestID(t.Context(), clustertest.RequestID(1)), api.KeyRequest{Key: "db"})
		clustertest.Must(t, err)
		f.view()

		wantError[*restore.LossError](f, restore.Options{Base: other})
		f.path = filepath.Join(t.TempDir(), "cluster.json")
		result := f.mustCollect(restore.Options{Base: other, AcceptLoss: true})
		wantReview(t, result, "lost: !version conflicts in the log of ", ": db@2", "!keep "+f.path)

		// Only the members' logs have the version, and the restore will replace them.
		saved, _ := filepath.Glob(f.path + ".unmerged-*")
		if len(saved) != 1 {
			t.Fatalf("the saved states are %v", saved)
		}
		content, err := os.ReadFile(saved[0])
		clustertest.Must(t, err)
		if clustertest.ReadBackup(t, content).Machine.State().Digest() != f.Leader().View().Digest() {
			t.Error("the saved file does not have the members' state")
		}
	})
}

func TestAMemberThatRefusesIsNotGivenUp(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.save("old.backup", f.view(), f.a)
		f.config.Client = f.Client() // not an operator
		wantError[*restore.MemberError](f, restore.Options{})
	})
}

func TestALaterSharingStaysCurrent(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		base := f.save("old.backup", f.view(), f.a)
		clustertest.Reshare(t, f.Cluster, node.CeremonyOptions{})
		later, _ := f.view().ProvenSharing()
		f.CrashAll(f.Members[1:]...)

		result := f.mustCollect(restore.Options{Base: base})
		wantReview(t, result, "DKEK shares: !those of epoch 2 stay current")
		if restored, _ := finalState(t, result).ProvenSharing(); restored.Hash != later.Hash || result.Sharing.Epoch != 2 {
			t.Errorf("the restored state has the shares of epoch %d", restored.Plan.Epoch)
		}
	})
}

func TestARekeyAfterTheBaseResumes(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		base := f.save("old.backup", f.view(), f.a)
		clustertest.Reshare(t, f.Cluster, node.CeremonyOptions{})
		former, _ := f.view().ProvenSharing()
		clustertest.RekeyStep(f.Cluster)
		current, _ := f.view().ProvenSharing()
		if current.KCV == former.KCV {
			t.Fatal("the DKEK was not replaced")
		}

		result := f.mustCollect(restore.Options{Base: base})
		wantReview(t, result, "!the DKEK was replaced after the base")
		state := finalState(t, result)
		restored, _ := state.ProvenSharing()
		restoredFormer, hasFormer := state.FormerSharing()
		if restored.Hash != current.Hash || !hasFormer || restoredFormer.Hash != former.Hash || !state.RewrapDue() {
			t.Error("the restored state does not have the last shares of both DKEKs")
		}

		// Only a proof now shows that the escrow's DKEK was replaced.
		f.holdWithoutLog(f.Members[0])
		state = finalState(t, f.mustCollect(restore.Options{AcceptLoss: true, EscrowDKEK: former.KCV}))
		if cluster, _ := state.Cluster(); cluster.Proven.KCV != former.KCV || !cluster.RekeyDue {
			t.Error("the cluster must continue with the escrow's DKEK, and require a rekey")
		}
	})
}

func TestOneMemberCannotProveItsOwnSharing(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		base := f.save("old.backup", f.view(), f.a)
		clustertest.Reshare(t, f.Cluster, node.CeremonyOptions{Holders: []dkek.NodeID{f.a.id}})
		f.view()
		f.mustCollect(restore.Options{Base: base})

		// The other members now look as they would if the sole holder had dealt the shares to itself in secret.
		f.CrashAll(f.Members[1:]...)
		for _, m := range f.Members[1:] {
			for _, name := range clustertest.FileNames(m.Config.Memory, "proofs/") {
				clustertest.RemoveFile(m.Config.Memory, name)
			}
			clustertest.Must(t, node.Hold(m.Config))
			m.Start()
		}
		wantError[*restore.SharingError](f, restore.Options{Base: base})
	})
}
