package keycmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// A key can be restricted to a list of clients. The list holds the clients' fingerprints, but --client also accepts
// their names.

// clientListHint is the hint for a --client value that matches no client.
const clientListHint = "run nodectl client list to see the clients' names and fingerprints"

// resolveFingerprints converts --client values, which are names or fingerprints, to fingerprints, and drops
// repeated ones. Each client must pass all checks.
//
// A fingerprint may also belong to an operator, a node, or a client that will be added later. An unknown
// fingerprint therefore causes only a confirmation prompt, or a warning if nodectl is not interactive. A caller
// who may not list the clients has to specify fingerprints, and gets neither the prompt nor the warning.
func resolveFingerprints(ctx context.Context, s *cli.Session, refs []string, checks ...clientCheck) ([]string, error) {
	if len(refs) == 0 {
		return nil, nil
	}
	if count := len(slices.Compact(slices.Sorted(slices.Values(refs)))); count > fsm.MaxKeyClients {
		return nil, cli.WithHint("omit --client to allow every client whose prefixes match the key",
			fmt.Errorf("a key can be restricted to at most %d clients, not %d", fsm.MaxKeyClients, count))
	}

	fingerprintByName, byFingerprint, err := fetchIdentities(ctx, s)
	// A caller may have permission to create keys, but not to list clients.
	listForbidden := errors.Is(err, &api.Error{Code: api.CodeForbidden})
	if err != nil && !listForbidden {
		return nil, err
	}

	var fingerprints []string
	for _, ref := range refs {
		fingerprint := ref
		parsed, parseErr := client.ParseFingerprint(ref)
		isName := parseErr != nil
		switch {
		case isName && fingerprintByName[ref] != "":
			fingerprint = fingerprintByName[ref]
		case isName && listForbidden:
			return nil, cli.WithHint("specify the client's fingerprint: only operators and auditors can look up names",
				usage.Errorf("--client %.80q is not a fingerprint", ref))
		case isName:
			return nil, cli.WithHint(clientListHint, usage.Errorf("no client is called %.80q", ref))
		case parsed == client.Fingerprint{}:
			return nil, cli.WithHint(clientListHint, usage.Errorf("no client can have the fingerprint %s", ref))
		case !listForbidden && byFingerprint[strings.ToLower(ref)] == nil:
			const prefix = "no client has the fingerprint "
			const suffix = ": its owner cannot use the key until added with nodectl client add"
			if !s.App.IsInteractive() {
				s.App.Infof("warning: %s%s%s", prefix, ref, suffix)
			} else if err := s.App.Confirm(ctx, prefix+ref+suffix); err != nil {
				return nil, cli.WithHint(clientListHint, err)
			}
		}

		clientOrZero := cmp.Or(byFingerprint[strings.ToLower(fingerprint)], &api.Client{})
		for _, check := range checks {
			if err := check(s.App, *clientOrZero); err != nil {
				return nil, err
			}
		}
		if !slices.Contains(fingerprints, fingerprint) {
			fingerprints = append(fingerprints, fingerprint)
		}
	}
	return fingerprints, nil
}

// A clientCheck validates a client that is about to be granted access to a key. It receives a zero Client if the
// fingerprint is not that of a known client.
type clientCheck func(*cli.App, api.Client) error

// rejectLoginClient rejects a login, because any member could create a session for it and so bypass the restriction.
func rejectLoginClient(_ *cli.App, c api.Client) error {
	if c.Auth == api.AuthLogin {
		return cli.WithHint("specify a client that has its own key, or control access with client prefixes only",
			fmt.Errorf("client %s %s", c.Name, describe.LoginClientRefusal))
	}
	return nil
}

// warnIfTokenClient warns about a client that authenticates with a token, which any recipient can reuse.
func warnIfTokenClient(a *cli.App, c api.Client) error {
	if c.Auth == api.AuthToken {
		a.Infof("warning: client %s %s", c.Name, describe.TokenClientWarning)
	}
	return nil
}

// fetchIdentities fetches the clients, operators and members of the cluster. fingerprintByName covers only the
// clients. byFingerprint also has a zero Client for each operator and member, so that their fingerprints are known.
func fetchIdentities(
	ctx context.Context, s *cli.Session,
) (fingerprintByName map[string]string, byFingerprint map[string]*api.Client, err error) {
	var clients api.Clients
	var operators api.OperatorSet
	var cluster api.Cluster
	for route, response := range map[string]any{
		api.ClientList: &clients, api.OperatorList: &operators, api.ClusterShow: &cluster,
	} {
		if _, err := s.Do(ctx, route, nil, response); err != nil {
			return nil, nil, err
		}
	}

	fingerprintByName, byFingerprint = map[string]string{}, map[string]*api.Client{}
	for _, c := range clients.Clients {
		fingerprintByName[c.Name], byFingerprint[c.Fingerprint] = c.Fingerprint, &c
	}
	for _, o := range operators.Operators {
		byFingerprint[o.Fingerprint] = &api.Client{}
	}
	for _, m := range cluster.Members {
		byFingerprint[m.Fingerprint] = &api.Client{}
	}
	return fingerprintByName, byFingerprint, nil
}
