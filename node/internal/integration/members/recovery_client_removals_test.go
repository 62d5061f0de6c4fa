package members_test

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func addTokens(c *nodetest.Cluster, names ...string) {
	for _, name := range names {
		clustertest.Call(c, c.Leader(), api.ClientAdd, api.ClientAddRequest{
			Name: name, Role: api.User, Prefixes: []string{""}, Verbs: []api.Verb{api.VerbSign},
			Auth: api.AuthToken, Fingerprint: fsm.TokenFingerprint(c.Leader().Cluster(), name).String(), Revive: true,
		}, nil)
	}
}

func removeClients(c *nodetest.Cluster, names ...string) {
	for _, name := range names {
		clustertest.Call(c, c.Leader(), api.ClientRemove, api.ClientRemoveRequest{Client: name}, nil)
	}
	virtualtime.Sleep(time.Second)
}

func wantNote(t *testing.T, notes []string, want string) {
	t.Helper()
	if !strings.Contains(strings.Join(notes, "\n"), want) {
		t.Errorf("no note says %q: %q", want, notes)
	}
}

// wantRestoredClients restores a backup, compares the clients' names, and returns the plan's notes.
func wantRestoredClients(t *testing.T, c *nodetest.Cluster, file []byte, want string, back ...string) []string {
	t.Helper()
	virtualtime.Sleep(time.Second)
	clustertest.LoseLogs(c)
	plan := clustertest.RestoreAll(t, c, c.Members, file, node.RestoreOptions{AcceptLoss: true, ClientsBack: back})
	var names []string
	for client := range c.Leader().View().Clients() {
		names = append(names, client.Name)
	}
	if slices.Sort(names); strings.Join(names, " ") != want {
		t.Errorf("the clients are %q, want %q", names, want)
	}
	return plan.Notes
}

func TestARestoreKeepsClientsRemoved(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		empty := clustertest.Backup(t, c)
		addTokens(c, "again", "exempt", "kept", "stolen")
		file := clustertest.Backup(t, c)
		removeClients(c, "again", "exempt", "stolen")
		addTokens(c, "again")

		wantRestoredClients(t, c, empty, "") // the wrong backup neither removes a client nor forgets a removal
		notes := wantRestoredClients(t, c, file, "again exempt kept", "exempt")
		wantNote(t, notes, "client stolen was removed after the backup, and stays removed")
		wantNote(t, notes, "WARNING: client exempt has access, but was removed")
		removeClients(c, "kept")
		wantRestoredClients(t, c, file, "again exempt")
	})
}

func TestARestoreKeepsARemovalFromBeforeTheUpgrade(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		addTokens(c, "kept", "stolen")
		m, file := c.Members[0], clustertest.Backup(t, c)
		removeClients(c, "stolen")
		m.Close()
		clustertest.RemoveFile(m.Config.Memory, "known-clients")
		m.Start()
		c.Leader()
		wantRestoredClients(t, c, file, "kept")
		wantRestoredClients(t, c, file, "kept")
	})
}

func TestMembersCompareAPlanWithTheRemovalsThatTheyKnow(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		behind, damaged, knowing := c.Members[0], c.Members[1], c.Members[2]
		virtualtime.Sleep(time.Second) // until every member has written its record of the clients
		behind.Crash()
		addTokens(c, "stolen")
		file := clustertest.Backup(t, c)
		removeClients(c, "stolen")
		clustertest.LoseLogs(c)
		clustertest.WriteFile(damaged.Config.Memory, "known-clients", []byte("damaged"))
		options := node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)}
		planAt := func(m *nodetest.Member) *node.RecoveryPlan {
			plan, err := clustertest.PlanRestore(t, c, m, file, options)
			clustertest.Must(t, err)
			return plan
		}
		wantNote(t, planAt(damaged).Notes, "cannot tell which clients were removed")

		b, err := fsm.ReadBackup(bytes.NewReader(file))
		clustertest.Must(t, err)
		plan := planAt(behind)
		if len(plan.RemovedClients) != 0 {
			t.Error("a member that is behind the backup treats a new client as removed")
		}
		s := clustertest.OpenStopped(t, c, knowing)
		wantNote(t, s.NotesOn(plan, b), "nodectl client remove stolen")
		clustertest.Must(t, s.Close())

		plan = planAt(knowing)
		approvals, changed := clustertest.SignedBy(t, plan, c.Operators...), *plan
		if changed.RemovedClients = nil; clustertest.Restore(t, c, behind, file, &changed, approvals) == nil {
			t.Error("a removal was taken out of the signed plan")
		}
		clustertest.Must(t, clustertest.Restore(t, c, behind, file, plan, approvals))
		if again := planAt(behind); len(again.RemovedClients) != 1 {
			t.Error("a member has not learned the removal from the plan")
		}

		options.ClientsBack = []string{"misspelt"}
		if _, err := clustertest.PlanRestore(t, c, knowing, file, options); err == nil {
			t.Error("a client that the backup lacks was exempted")
		}
	})
}

// A member knows of a removal only from the plan, and its restore is interrupted once the log is replaced.
func TestAnInterruptedRestoreRecordsTheRemovedClients(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for _, finishedBy := range []string{"repeating", "starting"} {
		test := func(t *testing.T) {
			c := nodetest.Start(t, 3)
			behind, knowing := c.Members[0], c.Members[2]
			behind.Crash()
			addTokens(c, "stolen")
			file := clustertest.Backup(t, c)
			removeClients(c, "stolen")
			clustertest.LoseLogs(c)
			options := node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)}
			plan := must(clustertest.PlanRestore(t, c, knowing, file, options))
			approvals := clustertest.SignedBy(t, plan, c.Operators...)

			errCrash := errors.New("crash")
			clustertest.OnChange(behind.Config.Memory, func(name string) error {
				if name == "members" { // written right after the log is replaced
					return errCrash
				}
				return nil
			})
			if err := clustertest.Restore(t, c, behind, file, plan, approvals); !errors.Is(err, errCrash) {
				t.Fatalf("the restore was not interrupted: %v", err)
			}
			clustertest.OnChange(behind.Config.Memory, nil)

			if finishedBy == "repeating" {
				clustertest.Must(t, clustertest.Restore(t, c, behind, file, plan, approvals))
			} else {
				clustertest.Must(t, clustertest.Restore(t, c, knowing, file, plan, approvals))
				knowing.Start()
				behind.Start()
				c.Leader()
				virtualtime.Sleep(time.Second)
				c.CrashAll(knowing, behind)
			}
			if later := must(clustertest.PlanRestore(t, c, behind, file, options)); len(later.RemovedClients) != 1 {
				t.Error("a later plan brings the removed client back")
			}
		}
		t.Run(finishedBy, func(t *testing.T) { synctest.Test(t, test) })
	}
}
