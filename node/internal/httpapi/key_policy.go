package httpapi

import (
	"cmp"
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// openKeyPolicy opens a ceremony that changes a key's options or its list of allowed clients.
func openKeyPolicy(ctx context.Context, r *request, q *api.KeySetRequest) (api.Ceremony, error) {
	options, optionsErr := r.ceremonyOptions(q.CeremonyTerms)
	clients, clientsErr := parseFingerprints(q.Clients)
	add, addErr := parseFingerprints(q.AddClients)
	remove, removeErr := parseFingerprints(q.RemoveClients)
	if err := cmp.Or(optionsErr, clientsErr, addErr, removeErr); err != nil {
		return api.Ceremony{}, err
	}
	edit := fsm.KeyPolicyEdit{KeyOptionsEdit: fsm.KeyOptionsEdit(q.KeyOptionsEdit), Clients: clients, AddClients: add,
		RemoveClients: remove, AnyClient: q.AnyClient}
	terms, err := r.server.keys.PolicyTerms(ctx, q.Key, edit)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.openedResponse(r.server.ceremonies.Open(ctx, fsm.CeremonyKeyPolicy, options, terms))
}

func parseFingerprints(texts []string) (all []dkek.Fingerprint, err error) {
	for _, text := range texts {
		f, err := parseFingerprint(text)
		if err != nil {
			return nil, err
		}
		all = append(all, f)
	}
	return all, nil
}

// maxKeysPerAbsentClient limits how many keys the status counts for one absent client, which may have had
// a million.
const maxKeysPerAbsentClient = 1000

// absentClientWarnings warns of keys whose list of allowed clients contains an absent client: one that was
// removed, was never added, or is a login. A login counts as absent because a key with such a list never
// accepts logins. Only the first few absent clients are reported.
func absentClientWarnings(w *warnings, view *fsm.View) {
	warned := 0
	for _, client := range view.AbsentClients(view.NamedClients()) {
		unusable, usable := keysOfAbsentClient(view, client)
		pluralReason, singularReason := "were removed or never added", "was removed or never added"
		if view.AuthOf(client) == fsm.AuthLogin {
			pluralReason = "were removed or are logins, which cannot use a restricted key"
			singularReason = "is a login, which cannot use a restricted key"
		}
		w.addIf(api.TopicKeyClients, unusable.count > 0, "nobody can use key %s: all allowed clients %s. %s", unusable,
			pluralReason, hints.For(cause.NoUsableClient, client))
		w.addIf(api.TopicKeyClients, usable.count > 0, "an allowed client of key %s %s. %s", usable, singularReason,
			hints.For(cause.UnusableClient, client))
		if unusable.count+usable.count > 0 {
			warned++
		}
		if warned == maxExamples {
			return
		}
	}
}

// keysOfAbsentClient counts the keys that list an absent client, and collects the first few names. An unusable key
// lists only absent clients, whereas a usable key also lists a client that is present.
func keysOfAbsentClient(view *fsm.View, client dkek.Fingerprint) (unusable, usable examples) {
	for key := range view.KeysNaming(client, "" /* prefix */, "" /* after */) {
		name := func() string { return key.Name }
		switch {
		case unusable.count+usable.count == maxKeysPerAbsentClient:
			return unusable, usable
		case view.KeyDeleted(key): // needs no warning
		case len(view.AbsentClients(key.Policy.Clients)) == len(key.Policy.Clients):
			unusable.add(name)
		default:
			usable.add(name)
		}
	}
	return unusable, usable
}
