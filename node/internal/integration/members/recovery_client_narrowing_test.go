package members_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/knownclients"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func addLogins(c *nodetest.Cluster, names ...string) {
	for _, name := range names {
		clustertest.Call(c, c.Leader(), api.ClientAdd, api.ClientAddRequest{
			Name: name, Role: api.User, Prefixes: []string{"a/", "b/"}, Verbs: []api.Verb{api.VerbSign, api.VerbList},
			Auth: api.AuthLogin, Limits: []api.Limit{{Keys: "a/*", Count: 10, PerSeconds: 60}},
			Login: &api.LoginBinding{
				Issuer: "i", Audience: "a", Claims: map[string]string{"sub": name}, JWKSURL: "https://old.invalid",
			},
		}, nil)
	}
}

func setClient(c *nodetest.Cluster, q api.ClientSetRequest) {
	clustertest.Call(c, c.Leader(), api.ClientSet, q, nil)
}

func replaceIssuerKeys(c *nodetest.Cluster, name string) {
	setClient(c, api.ClientSetRequest{Client: name, Login: &api.LoginChange{JWKSURL: "https://new.invalid"}})
}

// termsOf summarises what a login may do.
func termsOf(c *nodetest.Cluster, name string) string {
	for client := range c.Leader().View().Clients() {
		if client.Name == name {
			return fmt.Sprintf("%v %v %v ends=%t session=%d %s", client.Verbs, client.Prefixes, client.Limits,
				client.Ends != 0, client.Login.SessionSeconds, client.Login.JWKSURL)
		}
	}
	return "absent"
}

func wantIssuerKeys(t *testing.T, c *nodetest.Cluster, name, url string) {
	t.Helper()
	if got := termsOf(c, name); !strings.HasSuffix(got, url) {
		t.Errorf("%s: %s, want the keys of %s", name, got, url)
	}
}

func TestARestoreKeepsNarrowedClients(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		empty := clustertest.Backup(t, c)
		type change = api.ClientSetRequest
		const same = "" // as in the backup
		rows := []struct {
			change    change
			old, want string // a part of termsOf, before and afterwards
		}{
			{change{Client: "verbs", Verbs: []api.Verb{api.VerbSign, api.VerbDecrypt}}, "sign,list", "sign"},
			{change{Client: "prefixes", Prefixes: []string{"a/x", "c/"}}, "[a/ b/]", "[a/x]"},
			{change{Client: "limit", Limits: []api.Limit{{Keys: "a/*", Count: 1, PerSeconds: 60}}}, "a/* 10", "a/* 1"},
			{change{Client: "limits", Limits: []api.Limit{{Keys: "a/*"}, {Keys: "b/*", Count: 2, PerSeconds: 9}}},
				"<nil>}", "<nil>} {b/* 2 9 <nil>}"},
			{change{Client: "end", ValidForSeconds: 3600}, "ends=false", "ends=true"},
			{change{Client: "session", Login: &api.LoginChange{SessionSeconds: new(int64(60))}},
				"session=0", "session=60"},
			{change{Client: "exempt", Verbs: []api.Verb{api.VerbSign}}, same, same},
			{change{
				Client: "wider", Prefixes: []string{""}, AddVerbs: []api.Verb{api.VerbDecrypt},
				Limits: []api.Limit{{Keys: "a/*", Count: 99, PerSeconds: 60}},
				Login:  &api.LoginChange{SessionSeconds: new(int64(9000))},
			}, same, same},
		}
		addLogins(c, "moved", "keys")
		for _, row := range rows {
			addLogins(c, row.change.Client)
		}
		file, before := clustertest.Backup(t, c), termsOf(c, "moved")
		setClient(c, api.ClientSetRequest{Client: "moved", Prefixes: []string{"c/"}})
		replaceIssuerKeys(c, "keys")
		for _, row := range rows {
			setClient(c, row.change)
		}

		wantRestoredClients(t, c, empty, "") // the wrong backup forgets no change
		const names = "end exempt limit limits prefixes session verbs wider"
		notes := wantRestoredClients(t, c, file, names, "exempt")
		wantNote(t, notes, "keys (its issuer keys were replaced")
		wantNote(t, notes, "moved (it has lost all permissions")
		wantNote(t, notes, "reinstated in spite of client narrowed: exempt")
		for range 2 { // a second restore gives the same result
			for _, row := range rows {
				want := strings.Replace(before, row.old, row.want, 1)
				if got := termsOf(c, row.change.Client); got != want || (row.old != same && got == before) {
					t.Errorf("%s: %s, want %s", row.change.Client, got, want)
				}
			}
			wantRestoredClients(t, c, file, names)
		}
	})
}

// Keys that a restore took from an older backup must not replace those of a newer backup.
func TestARestoreCarriesNoOutdatedIssuerKeys(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		addLogins(c, "ci")
		older := clustertest.Backup(t, c)
		replaceIssuerKeys(c, "ci")
		newer := clustertest.Backup(t, c)
		wantRestoredClients(t, c, older, "ci", "ci")
		wantIssuerKeys(t, c, "ci", "https://old.invalid")
		wantRestoredClients(t, c, newer, "ci")
		wantIssuerKeys(t, c, "ci", "https://new.invalid")
	})
}

func TestARestoreReadsTheKnownClientsOfRelease050(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		addLogins(c, "changed", "kept", "removed")
		m, file := c.Members[0], clustertest.Backup(t, c)
		replaceIssuerKeys(c, "changed")
		removeClients(c, "removed")
		clustertest.LoseLogs(c)
		var fields map[string]json.RawMessage
		clustertest.Must(t, json.Unmarshal(clustertest.ReadFile(m.Config.Memory, "known-clients"), &fields))
		delete(fields, "rows")
		content, _ := json.Marshal(fields)
		clustertest.WriteFile(m.Config.Memory, "known-clients", content)

		review := wantRestoredClients(t, c, file, "changed kept")
		wantNote(t, review, "login changed was changed after the backup")
		if strings.Count(strings.Join(review, ""), "was changed after the backup") != 1 {
			t.Errorf("want one such warning: %q", review)
		}
	})
}

func TestARestoreUsesANarrowingThatAMemberHasMissed(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		addLogins(c, "ci", "kept")
		file := clustertest.Backup(t, c)
		virtualtime.Sleep(time.Second)
		c.Members[0].Crash()
		replaceIssuerKeys(c, "ci")
		wantRestoredClients(t, c, file, "kept")
	})
}

// Nobody can verify the rows in a node's file, so they must not be able to grant anything.
func TestANodesRecordOfClientsOnlyRestricts(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		edits := map[string]func(*fsm.Client){
			"keys":    func(c *fsm.Client) { c.Login = c.Login.With(&fsm.LoginChange{JWKSURL: "https://other.invalid"}) },
			"limit":   func(c *fsm.Client) { c.Limits = []fsm.UseLimit{{Keys: "a/*", Count: 1000, Seconds: 60}} },
			"session": func(c *fsm.Client) { c.Login = c.Login.With(&fsm.LoginChange{SessionSeconds: new(int64(60))}) },
		}
		addLogins(c, "keys", "limit", "session")
		memory, file, before := c.Members[0].Config.Memory, clustertest.Backup(t, c), termsOf(c, "limit")
		rows := map[string]knownclients.Row{}
		for client := range c.Leader().View().Clients() {
			edited := *client
			edits[client.Name](&edited)
			rows[client.Fingerprint.String()] = knownclients.Row{Row: edited.Encode()}
		}
		addTokens(c, "later")
		virtualtime.Sleep(time.Second)
		clustertest.LoseLogs(c)
		var known knownclients.Record
		clustertest.Must(t, json.Unmarshal(clustertest.ReadFile(memory, "known-clients"), &known))
		known.Rows = rows
		clustertest.WriteFile(memory, "known-clients", must(json.Marshal(known)))

		wantRestoredClients(t, c, file, "limit session")
		if limit, session := termsOf(c, "limit"), termsOf(c, "session"); limit != before || !strings.Contains(session, "session=60") {
			t.Errorf("the logins have %s and %s", limit, session)
		}
	})
}

func TestARestoreOfAnOlderCommandVersionKeepsIssuerKeysRevoked(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		older := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(11) } // before logins could change
		c := nodetest.StartWith(t, 1, nodetest.Options{Configure: older})
		addLogins(c, "changed", "kept")
		m, file := c.Members[0], clustertest.Backup(t, c)
		m.Close()
		m.Config.Memory.ReadUpTo(fsm.CommandVersion)
		m.Start()
		virtualtime.Sleep(time.Minute)
		clustertest.Call(c, c.Leader(), api.ClusterUpgrade, api.UpgradeRequest{}, nil)
		replaceIssuerKeys(c, "changed")
		wantNote(t, wantRestoredClients(t, c, file, "kept"), "its issuer keys were replaced")
	})
}

func TestARestoreRemembersATokenThatTheBackupNeverHad(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		addTokens(c, "before")
		file := clustertest.Backup(t, c)
		addTokens(c, "after")
		virtualtime.Sleep(time.Second)
		removeClients(c, "before", "after")
		wantRestoredClients(t, c, file, "")
		if removed := c.Leader().View().RemovedClients(); len(removed) != 2 {
			t.Errorf("%d clients are recorded as removed, want both", len(removed))
		}
	})
}

func TestATokenThatARestoreKeptRemovedCannotBeRenamed(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		addTokens(c, "stolen")
		file := clustertest.Backup(t, c)
		removeClients(c, "stolen")
		wantRestoredClients(t, c, file, "")
		body, _ := json.Marshal(api.ClientAddRequest{
			Name: "other", Role: api.User, Prefixes: []string{""}, Verbs: []api.Verb{api.VerbSign},
			Auth: api.AuthToken, Fingerprint: fsm.TokenFingerprint(c.Leader().Cluster(), "stolen").String(),
		})
		reply := clustertest.NewBrowser(t, c, c.Operators[0].Key).Send(c.Leader(), "POST", "/v1/clients",
			clustertest.NewRequestID(), body)
		if failure := reply.APIError(); failure.Cause != api.CauseTokenRemoved {
			t.Errorf("the token was not refused as removed: %+v", failure)
		}
	})
}
