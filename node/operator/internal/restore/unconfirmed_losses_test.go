package restore_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
)

func wantLostVersion(f *fixture, options restore.Options, version string) {
	f.t.Helper()
	if err := wantError[*restore.LossError](f, options); !strings.Contains(err.Error(), version) {
		f.t.Errorf("the error does not name %s", version)
	}
}

// settle returns a successor of view that claims to have merged or dismissed other.
func (f *fixture) settle(view, other *fsm.View) *fsm.View {
	f.t.Helper()
	next, err := view.StartIncarnation(fsm.IncarnationTerms{
		Time: view.Time(), Incarnation: view.Incarnation() + 1, Index: view.Index() + 1000, Settled: []fsm.Head{other.Head()},
	})
	clustertest.Must(f.t, err)
	return next
}

func TestOneSignerCannotDestroyAKey(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		genuine := f.view()
		path := f.save("genuine.backup", genuine, f.a)
		f.CrashAll()
		key, _ := genuine.Key("db")
		pending := f.fork(genuine, f.c, &fsm.KeyDelete{Name: "db"})
		version, _ := pending.Version(key.ID, 1)
		destroyed := f.fork(pending, f.c, &fsm.Destroy{Items: []fsm.VersionRef{version.Ref()}, Deadline: version.DeleteAfter})
		f.save("destroyed.backup", destroyed, f.c)
		wantLostVersion(f, restore.Options{}, "db@1")
		wantReview(t, f.mustCollect(restore.Options{AcceptLoss: true}), "lost: !keep "+path)

		// A script passes --accept-loss for the log entries after its backup.
		f.isUnattended = true
		wantUnreviewed(f, restore.Options{AcceptLoss: true}, "db@1", "--lost")
		wantUnreviewed(f, restore.Options{AcceptLoss: true, Lost: []string{"db@2"}}, "db@1", "--lost")
		f.mustCollect(restore.Options{AcceptLoss: true, Lost: []string{"db@1"}})
		f.isUnattended = false

		kept, _ := f.mustCollect(restore.Options{Base: path}).Merged.Version(key.ID, 1)
		if kept.State != fsm.Disabled {
			t.Errorf("with the genuine base, the version is %v", kept.State)
		}

		// Removing the honest member does not silence it.
		f.save("destroyed.backup", f.fork(destroyed, f.c, &fsm.MemberRemove{Node: f.a.id}), f.c)
		wantLostVersion(f, restore.Options{}, "db@1")

		f.save("confirmed.backup", destroyed, f.b)
		f.mustCollect(restore.Options{})

		// A sole signer is compared with its own earlier file.
		own := []string{f.save("earlier.backup", genuine, f.c), f.save("destroyed.backup", destroyed, f.c)}
		wantReview(t, f.mustCollect(restore.Options{From: own}), "!destroyed or replaced versions: db@1")
	})
}

func TestAForgerCannotHideTheKeysOfADivergedMember(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		early := f.view()
		base := f.save("early.backup", early, f.b)
		clustertest.MakeKey(t, f.Leader(), "later")
		genuine := f.view()
		f.save("genuine.backup", genuine, f.a)
		f.CrashAll()
		f.save("forged.backup", f.settle(early, genuine), f.c)
		wantLostVersion(f, restore.Options{Base: base}, "later@1")

		// The newest honest state is of a machine that was rolled back, and does not have the key either.
		rolledBack := early
		for rolledBack.Head().Seq <= genuine.Head().Seq {
			rolledBack = f.fork(rolledBack, f.b, &fsm.KeyLabels{Name: "db"})
		}
		f.save("rolled-back.backup", rolledBack, f.b)
		f.save("forged.backup", f.settle(rolledBack, genuine), f.c)
		wantLostVersion(f, restore.Options{}, "later@1")
	})
}

func TestEachVersionThatMustBeNamedIsListed(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.isUnattended = true
		early := f.view()
		for _, name := range "abcdefghijk" {
			clustertest.MakeKey(t, f.Leader(), "later/"+string(name))
		}
		genuine := f.view()
		f.save("genuine.backup", genuine, f.a)
		f.CrashAll()
		f.save("forged.backup", f.settle(early, genuine), f.c)
		wantUnreviewed(f, restore.Options{AcceptLoss: true}, "later/j@1, later/k@1", "--lost")
	})
}
