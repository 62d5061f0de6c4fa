package operator_test

import (
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func loginWithOptions() api.ClientAddRequest {
	return api.ClientAddRequest{
		Name: "ci", Role: api.User, Auth: api.AuthLogin, Prefixes: []string{"app/"}, Verbs: []api.Verb{api.VerbSign},
		Login: &api.LoginBinding{Issuer: "i", Audience: "a", DiscoveryURL: "https://127.0.0.1:1", SessionSeconds: 3600,
			ClaimPatterns: map[string][]string{"sub": {"repo:acme/*", "web"}}},
	}
}

func addingLogin(q api.ClientAddRequest) []operator.Change {
	return []operator.Change{&operator.ClientChange{
		Name: q.Name, Fingerprint: (*fsm.LoginBinding)(q.Login).Fingerprint().String(), Role: q.Role, Auth: q.Auth,
		Login: q.Login, After: &operator.Rights{Prefixes: q.Prefixes, Verbs: q.Verbs},
	}}
}
