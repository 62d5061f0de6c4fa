package keycmd

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestANodeCannotChangeTheSettingsOfAnImport(t *testing.T) {
	client := dkek.Fingerprint{1}
	asked := api.PrivateImportRequest{Usage: []api.Verb{api.VerbSign}, Clients: []string{client.String()}, Copies: 2, Labels: map[string]string{"a": "b"}}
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
		if change(&terms); hasSettings(&terms, asked) != (changed == "") {
			t.Errorf("with other %q", changed)
		}
	}
}
