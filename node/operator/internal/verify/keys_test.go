package verify

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestKeySetSignsOnlyWhatWasAskedFor(t *testing.T) {
	request := api.KeySetRequest{Key: "k", AddClients: []string{dkek.Fingerprint{2}.String()}}
	for name, lie := range map[string]func(*fsm.KeyPolicyChange){
		"":               func(*fsm.KeyPolicyChange) {},
		"another key":    func(c *fsm.KeyPolicyChange) { c.Name = "j" },
		"another client": func(c *fsm.KeyPolicyChange) { c.After.Clients[1][0]++ },
		"any client":     func(c *fsm.KeyPolicyChange) { c.After.Clients = nil },
		"other copies":   func(c *fsm.KeyPolicyChange) { c.After.Copies = 1 },
	} {
		change := &fsm.KeyPolicyChange{Name: "k"}
		change.Before.Clients, change.After.Clients = []dkek.Fingerprint{{1}}, []dkek.Fingerprint{{1}, {2}}
		lie(change)
		open := &fsm.CeremonyRequest{Kind: fsm.CeremonyKeyPolicy, KeyPolicy: change}
		if err := KeyPolicyChange(open, request); (err == nil) != (name == "") {
			t.Errorf("%q: %v", name, err)
		}
	}
}

func TestANodeCannotChangeTheSettingsOfAnImport(t *testing.T) {
	client := dkek.Fingerprint{1}
	asked := api.PrivateImportRequest{Usage: []api.Verb{api.VerbSign}, Clients: []string{client.String()}, Copies: 2,
		Labels: map[string]string{"a": "b"}}
	for changed, change := range map[string]func(*fsm.ImportTerms){
		"":        func(*fsm.ImportTerms) {},
		"usage":   func(i *fsm.ImportTerms) { i.Usage |= fsm.Derive },
		"clients": func(i *fsm.ImportTerms) { i.Policy.Clients = nil },
		"copies":  func(i *fsm.ImportTerms) { i.Policy.Copies = 1 },
		"labels":  func(i *fsm.ImportTerms) { i.Labels = nil },
		"legacy":  func(i *fsm.ImportTerms) { i.Legacy = true },
	} {
		terms := fsm.ImportTerms{Usage: fsm.Sign, Labels: []fsm.Label{{Key: "a", Value: "b"}}}
		terms.Policy = fsm.KeyPolicy{Copies: 2, Clients: []dkek.Fingerprint{client}}
		if change(&terms); importSettingsMatch(&terms, asked) != (changed == "") {
			t.Errorf("with other %q", changed)
		}
	}
}
