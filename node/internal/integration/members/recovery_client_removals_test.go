package members_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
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

// wantRestoredClients restores a backup, compares the clients' names, and returns the review.
func wantRestoredClients(t *testing.T, c *nodetest.Cluster, file []byte, want string, back ...string) []string {
	t.Helper()
	virtualtime.Sleep(time.Second)
	clustertest.LoseLogs(c)
	review := clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true, Reinstate: back})
	var names []string
	for client := range c.Leader().View().Clients() {
		names = append(names, client.Name)
	}
	if slices.Sort(names); strings.Join(names, " ") != want {
		t.Errorf("the clients are %q, want %q", names, want)
	}
	return review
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
		wantNote(t, notes, "client removed, unless you add --reinstate NAME: stolen")
		wantNote(t, notes, "reinstated in spite of client removed: exempt")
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

func TestOneMembersRecordOfARemovalSuffices(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		behind, damaged, knowing := c.Members[0], c.Members[1], c.Members[2]
		virtualtime.Sleep(time.Second) // until every member has written its record of the clients
		behind.Crash()
		addTokens(c, "kept", "stolen")
		file := clustertest.Backup(t, c)
		removeClients(c, "stolen")
		clustertest.LoseLogs(c)
		clustertest.WriteFile(damaged.Config.Memory, "known-clients", []byte("damaged"))
		restoreRefused(t, c, c.Members, file, "cannot reinstate", operator.Restore{Reinstate: []string{"misspelt"}})
		wantNote(t, wantRestoredClients(t, c, file, "kept"), damaged.Name+" cannot tell which clients were removed")

		// The others have learnt of the removal from the restored state.
		virtualtime.Sleep(time.Second)
		clustertest.LoseLogs(c)
		clustertest.RemoveFile(knowing.Config.Memory, "known-clients")
		wantRestoredClients(t, c, file, "kept")
	})
}
