package keycmd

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
		if err := checkPolicyChange(&fsm.Open{Kind: fsm.CeremonyKeyPolicy, KeyPolicy: change}, request); (err == nil) != (name == "") {
			t.Errorf("%q: %v", name, err)
		}
	}
}
