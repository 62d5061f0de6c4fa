package applyfile

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cluster/impliedverbs"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// impliedVerbWarnings warns of clients that can achieve more than their verbs name once d.changes are applied. It
// checks each changed client against all fetched keys, and the other clients against the changed keys.
func (d *diff) impliedVerbWarnings() []string {
	keys, changedKeys := map[string]*fsm.Key{}, []*fsm.Key{}
	for _, key := range d.cluster.Keys {
		if !isDeleted(key) {
			keys[key.Name] = keyToCheck(api.KeyCreateRequest{
				Name: key.Name, Type: key.Type, Usage: key.Usage, Clients: key.Clients, Legacy: key.Legacy,
			})
		}
	}

	otherClients, changedClients := map[string]*fsm.Client{}, []*fsm.Client{}
	for name, c := range d.clients {
		otherClients[name] = clientToCheck(c, permissionsOf(c))
	}
	for _, change := range d.changes {
		switch change := change.(type) {
		case *operator.KeyChange:
			key := keyToCheck(change.After)
			keys[key.Name], changedKeys = key, append(changedKeys, key)
		case *operator.ClientChange:
			if change.After != nil {
				changedClients = append(changedClients, clientToCheck(d.clients[change.Name], change.After))
				delete(otherClients, change.Name)
			}
		}
	}

	now := time.Now().UnixMilli()
	allKeys := slices.SortedFunc(maps.Values(keys), func(a, b *fsm.Key) int { return cmp.Compare(a.Name, b.Name) })
	return append(impliedverbs.ForKeys(allKeys, slices.Values(changedClients), now),
		impliedverbs.ForKeys(changedKeys, maps.Values(otherClients), now)...)
}

// printImpliedVerbs prints the cluster's own warnings about implied verbs. Unlike those of
// impliedVerbWarnings, they cover the keys that apply has not fetched.
func printImpliedVerbs(ctx context.Context, s *cli.Session) {
	status, err := s.ClusterStatus(ctx)
	if err != nil {
		s.App.Infof("warning: cannot check the clients' verbs against all keys: run nodectl cluster diagnose")
		return
	}
	for _, text := range status.Warnings {
		if status.WarningCauses[text] == api.CauseImpliedVerb {
			s.App.Infof("warning: %s", text)
		}
	}
}

// keyToCheck returns a key with the fields that package impliedverbs reads.
func keyToCheck(settings api.KeyCreateRequest) *fsm.Key {
	key := &fsm.Key{Name: settings.Name, Type: hsm.KeyType(settings.Type), Legacy: settings.Legacy}
	key.Usage = cmp.Or(verbSet(settings.Usage), fsm.DefaultUsage(key.Type))
	for _, text := range settings.Clients {
		key.Policy.Clients = append(key.Policy.Clients, fingerprintOrZero(text))
	}
	return key
}

// clientToCheck returns c with the given permissions, and with the fields that package impliedverbs reads.
func clientToCheck(c api.Client, permissions *operator.Rights) *fsm.Client {
	checked := &fsm.Client{
		Name: c.Name, Fingerprint: fingerprintOrZero(c.Fingerprint), Auth: fsm.ClientAuth(c.Auth),
		Prefixes: permissions.Prefixes, Verbs: verbSet(permissions.Verbs),
	}
	if permissions.EndsAt != nil {
		checked.Ends = permissions.EndsAt.UnixMilli()
	}
	return checked
}

// verbSet converts verbs to a set, and ignores those that only a newer release knows.
func verbSet(verbs []api.Verb) (set fsm.Verbs) {
	for _, verb := range verbs {
		parsed, _ := fsm.ParseVerbs([]string{string(verb)})
		set |= parsed
	}
	return set
}

// fingerprintOrZero parses a fingerprint that a node has reported, or that [Parse] has validated.
func fingerprintOrZero(text string) dkek.Fingerprint {
	fingerprint, _ := client.ParseFingerprint(text)
	return dkek.Fingerprint(fingerprint)
}
