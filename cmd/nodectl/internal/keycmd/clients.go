package keycmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// seeClients is the hint for a --client that nobody is.
const seeClients = "nodectl client list shows the clients with their names and fingerprints"

// findClients returns the fingerprints of the clients that --client names. A fingerprint may also be of
// an operator, of a node, or of a client that is added later: then a person at a terminal is asked.
func findClients(ctx context.Context, s *cli.Session, named []string) ([]string, error) {
	if len(named) == 0 {
		return nil, nil
	}
	if count := len(slices.Compact(slices.Sorted(slices.Values(named)))); count > fsm.MaxKeyClients {
		return nil, cli.Hint("leave out --client: then all clients with the key's prefix may use it",
			fmt.Errorf("%d clients: a key has %d at most", count, fsm.MaxKeyClients))
	}
	byName, known, err := whoIsKnown(ctx, s)
	secret := errors.Is(err, &api.Error{Code: api.CodeForbidden}) // a user may create keys, but not list clients
	if err != nil && !secret {
		return nil, err
	}
	var found []string
	for _, text := range named {
		fingerprint, err := client.ParseFingerprint(text)
		switch {
		case err != nil && byName[text] != "":
			text = byName[text]
		case err != nil && secret:
			return nil, cli.Hint("give its fingerprint: only operators and auditors may list the clients' names",
				cli.Usage("--client %.80q is not a fingerprint", text))
		case err != nil:
			return nil, cli.Hint(seeClients, cli.Usage("no client is called %.80q", text))
		case fingerprint == client.Fingerprint{}:
			return nil, cli.Hint(seeClients, cli.Usage("no client can have the fingerprint %s", text))
		case !secret && !known[strings.ToLower(text)]:
			const unknown = "no client has the fingerprint "
			const until = ": it cannot use the key until nodectl client add adds it"
			if !s.App.Asked() {
				s.App.Say("warning: %s%s%s", unknown, text, until)
			} else if err := s.App.Confirm(ctx, unknown+text+until); err != nil {
				return nil, cli.Hint(seeClients, err)
			}
		}
		if !slices.Contains(found, text) {
			found = append(found, text)
		}
	}
	return found, nil
}

// whoIsKnown returns the clients' fingerprints by their names, and the fingerprints of all who may
// use keys.
func whoIsKnown(ctx context.Context, s *cli.Session) (byName map[string]string, known map[string]bool, err error) {
	var clients api.Clients
	var operators api.OperatorSet
	var cluster api.Cluster
	for route, answer := range map[string]any{api.ClientList: &clients, api.OperatorList: &operators, api.ClusterShow: &cluster} {
		if _, err := s.Do(ctx, route, nil, answer); err != nil {
			return nil, nil, err
		}
	}
	byName, known = map[string]string{}, map[string]bool{}
	for _, c := range clients.Clients {
		byName[c.Name], known[c.Fingerprint] = c.Fingerprint, true
	}
	for _, o := range operators.Operators {
		known[o.Fingerprint] = true
	}
	for _, m := range cluster.Members {
		known[m.Fingerprint] = true
	}
	return byName, known, nil
}
