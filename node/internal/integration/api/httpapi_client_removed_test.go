package api_test

import (
	"encoding/json"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestARemovedTokenIsAddedOnlyWithRevive(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, version := range []uint64{12, fsm.CommandVersion} { // 12 finds removals in the audit records
		synctest.Test(t, func(t *testing.T) {
			readUpTo := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }
			c := nodetest.StartWith(t, 3, nodetest.Options{Configure: readUpTo})
			follower := clustertest.Others(c, c.Leader())[0]
			operator := clustertest.NewBrowser(t, c, c.Operators[0].Key)
			add := func(name, userAgent string, revive bool) api.Error {
				q := signingUser(name)
				q.Auth, q.Revive = api.AuthToken, revive
				q.Fingerprint = fsm.TokenFingerprint(follower.Cluster(), "token").String()
				body, _ := json.Marshal(q)
				reply := operator.Send(follower, "POST", "/v1/clients", clustertest.NewRequestID(), body,
					"User-Agent", userAgent)
				if failure := reply.APIError(); failure.Code != "" {
					return failure
				}
				clustertest.Call(c, c.Leader(), api.ClientRemove, api.ClientRemoveRequest{Client: name}, nil)
				return api.Error{}
			}
			for _, step := range []struct {
				name, userAgent string
				revive, refused bool
			}{
				{"web", "curl", false, false},
				{"web", "curl", false, true},
				{"other", "curl", false, true},
				{"web", "Go-http-client/1.1", false, true},
				{"renamed", "Go-http-client/1.1", false, true},
				{"web", "curl", true, false},
				{"web", "curl", false, true},
			} {
				got := add(step.name, step.userAgent, step.revive)
				if (step.refused && got.Cause != api.CauseTokenRemoved) || (!step.refused && got.Code != "") {
					t.Errorf("version %d, %+v: %+v", version, step, got)
				}
			}
			var list api.RemovedClients
			clustertest.Call(c, follower, api.ClientRemoved, nil, &list)
			if len(list.Clients) != 1 || list.Clients[0].Name != "web" {
				t.Errorf("version %d: the removed clients are %+v", version, list)
			}
		})
	}
}

func TestAChangedLoginKeepsItsFingerprintForEveryCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m, q := c.Leader(), signingUser("ci")
		login := fsm.LoginBinding{
			Issuer: "i", Audience: "a", Claims: map[string]string{"sub": "s"}, JWKSURL: "https://a.invalid",
		}
		q.Auth, q.Login = api.AuthLogin, (*api.LoginBinding)(&login)
		clustertest.Call(c, m, api.ClientAdd, q, nil)
		change := fsm.LoginChange{JWKSURL: "https://b.invalid"}
		clustertest.Call(c, m, api.ClientSet, api.ClientSetRequest{Client: "ci", Login: (*api.LoginChange)(&change)}, nil)
		want := login.Fingerprint().String()

		operator := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		auditor := clustertest.AddBrowser(t, c, operator, api.Auditor)
		for role, caller := range map[string]*clustertest.Browser{"auditor": auditor, "operator": operator} {
			for _, userAgent := range []string{"Go-http-client/1.1", "curl"} {
				reply := caller.Send(m, "GET", "/v1/clients", "", nil, "User-Agent", userAgent)
				got := clustertest.Decode[api.Clients](t, reply).Clients[1]
				if got.Name != "ci" || got.Fingerprint != want {
					t.Errorf("%s, %s: %s has the fingerprint %s, want %s",
						role, userAgent, got.Name, got.Fingerprint, want)
				}
			}
		}
	})
}
