package restore_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// wantUnreviewed checks that a collection fails because of subject, and that the hint includes remedy.
func wantUnreviewed(f *fixture, options restore.Options, subject, remedy string) {
	f.t.Helper()
	_, err := f.collect(options)
	if err == nil || !strings.Contains(err.Error(), subject) || !strings.Contains(session.Hint(err), remedy) {
		f.t.Errorf("got the error %v with the hint %q, want %q and %q", err, session.Hint(err), subject, remedy)
	}
}

func TestOneSignerUndoesNoRestrictionWithoutAReview(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.isUnattended = true
		clustertest.MakeKey(t, f.Leader(), "paused")
		early := f.fork(f.view(), f.a, addClient("gone"))
		f.CrashAll()
		genuine := f.fork(early, f.a,
			&fsm.KeyState{Name: "paused", Disable: true}, &fsm.ClientRemove{Fingerprint: addClient("gone").Fingerprint})
		f.save("genuine.backup", genuine, f.a)

		for want, body := range map[string]fsm.Body{
			"removed clients that return: gone":         addClient("gone"),
			"clients with more access: app":             &fsm.ClientSet{Fingerprint: f.app.Fingerprint, AddPrefixes: []string{"x"}},
			"versions that are enabled again: paused@1": &fsm.KeyState{Name: "paused"},
			"versions that will be destroyed: db@1":     &fsm.KeyDelete{Name: "db"},
		} {
			forged := f.fork(genuine, f.c, body)
			path := f.save("forged.backup", forged, f.c)
			wantUnreviewed(f, restore.Options{AcceptLoss: true}, want, "--trust "+path)
			wantBase(t, f.mustCollect(restore.Options{Trust: []string{path}}), forged)
			wantBase(t, f.mustCollect(restore.Options{From: []string{path}}), forged) // nobody contradicts a sole signer
		}

		// Removing the honest member does not silence it, but a second signer confirms the change.
		forged := f.fork(genuine, f.c, addClient("gone"), &fsm.MemberRemove{Node: f.a.id})
		f.save("forged.backup", forged, f.c)
		wantUnreviewed(f, restore.Options{}, "gone", "--trust")
		confirmed := f.save("confirmed.backup", forged, f.b)
		f.mustCollect(restore.Options{})

		// The forged state hides the genuine one from a merge into an older base.
		f.save("confirmed.backup", early, f.b)
		f.save("forged.backup", f.fork(genuine, f.c, addClient("gone")), f.c)
		wantUnreviewed(f, restore.Options{Base: confirmed}, "gone", "--trust")

		// What the operators reinstate does not depend on a signer.
		f.save("forged.backup", f.fork(genuine, f.c, addClient("new")), f.c)
		f.mustCollect(restore.Options{Base: confirmed, Reinstate: []string{"all"}})

		// A backup is normally older than some clients and restrictions.
		f.save("forged.backup", f.fork(genuine, f.c, addClient("new"), &fsm.KeyState{Name: "db", Disable: true},
			&fsm.ClientSet{Fingerprint: f.app.Fingerprint, Ends: early.Time() + 3_600_000}), f.c)
		f.mustCollect(restore.Options{})
	})
}

func TestOneSignerAddsNoClientThatASurvivorDoesNotHave(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.isUnattended = true
		genuine := f.view()
		f.CrashAll(f.Members[1:]...)
		f.save("forged.backup", f.fork(genuine, f.c, addClient("thief")), f.c)
		wantUnreviewed(f, restore.Options{}, "new clients: thief", "--trust")
	})
}

func TestOneSignerDropsNoLostDeviceWithoutAReview(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.isUnattended = true
		early := f.view()
		f.CrashAll()
		sharing, _ := early.ProvenSharing()
		genuine := f.fork(early, f.a, &fsm.DeviceLost{Serial: "GONE", KCV: sharing.KCV, Reason: "stolen"})
		f.save("genuine.backup", genuine, f.a)
		f.save("forged.backup", f.settle(early, genuine), f.c)
		wantUnreviewed(f, restore.Options{AcceptLoss: true}, "no longer recorded as lost: GONE", "--trust")

		f.save("forged.backup", f.fork(genuine, f.c, addClient("new")), f.c)
		f.mustCollect(restore.Options{})
	})
}
