package applycmd

import (
	"cmp"
	"maps"
	"path"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clientcmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// A client has a name and a fingerprint, the hash that identifies its credential: a key, a token or a login. Its
// permissions, expiry and limits (on the rate and hours of key use) are updated in place. A new credential or role
// replaces the client, by a removal and an addition. Below, want is the file's entry, d.oldClients indexes the clients
// before the changes by name and by fingerprint, and d.clients and d.roles describe the state after the changes.

// clientsToRemove returns the existing clients that the file lists with a different fingerprint or role, which must
// be replaced. If prune is set, it also returns the clients that the file omits.
func (f *File) clientsToRemove(clients []api.Client, prune bool) []api.Client {
	wanted := indexBy(f.Clients, func(c Client) string { return c.Name })
	return slices.DeleteFunc(slices.Clone(clients), func(c api.Client) bool {
		want, listed := wanted[c.Name]
		sameIdentity := want.Fingerprint == c.Fingerprint && want.Role == c.Role
		return sameIdentity || (!listed && !prune)
	})
}

// permissionsOf returns a client's permissions without the usage counters, so that they can be compared with a file's.
func permissionsOf(c api.Client) *operator.Rights {
	r := &operator.Rights{Prefixes: c.Prefixes, Verbs: c.Verbs, EndsAt: c.EndsAt}
	for _, l := range c.Limits {
		l.Used = 0
		r.Limits = append(r.Limits, l)
	}
	return r
}

// compareClients adds the changes that remove, add and update clients, and builds d's indexes of clients and roles.
func (d *diff) compareClients() error {
	d.clients = indexBy(d.cluster.Clients, func(c api.Client) string { return c.Name })
	d.oldClients = indexBy(d.cluster.Clients, func(c api.Client) string { return c.Fingerprint })
	maps.Copy(d.oldClients, d.clients)
	// A login's fingerprint is a hash of its settings. After these are updated, the cluster retains the original
	// hash, whereas a file has the current one (fileFingerprint). Index the client under both.
	maps.Copy(d.oldClients, indexBy(d.cluster.Clients, fileFingerprint))
	d.file = d.withExistingLoginFingerprints()
	d.findForeignTokens()

	// Remove clients first, so that new clients can reuse their names and fingerprints.
	for _, c := range d.file.clientsToRemove(d.cluster.Clients, d.prune) {
		if slices.Contains(d.foreignTokens, c.Name) { // the replacement's token works only in another cluster
			continue
		}
		delete(d.clients, c.Name)
		d.changes = append(d.changes, &operator.ClientChange{
			Name: c.Name, Fingerprint: c.Fingerprint, Role: c.Role, Auth: c.Auth, Login: c.Login,
			Before: permissionsOf(c),
		})
	}

	// Record the fingerprints that remain in use, which no new client may have. Members count as operators here.
	d.roles = map[string]api.Who{}
	for _, c := range d.clients {
		d.roles[c.Fingerprint], d.roles[fileFingerprint(c)] = c.Role, c.Role
	}
	for _, o := range d.cluster.Operators {
		d.roles[o.Fingerprint] = api.Operator
	}
	for _, m := range d.status.Members {
		d.roles[m.Fingerprint] = api.Operator
	}

	// Add and update the clients that the file lists.
	unlisted := maps.Clone(d.clients)
	for _, want := range d.file.Clients {
		delete(unlisted, want.Name)
		if slices.Contains(d.foreignTokens, want.Name) {
			continue
		}
		if err := d.compareClient(want); err != nil {
			return err
		}
	}

	d.tokensAndLogins = map[string]api.Client{}
	for _, c := range d.clients {
		if c.Auth != api.AuthKey {
			d.tokensAndLogins[c.Fingerprint] = c
		}
	}
	d.unlistedClients = slices.Sorted(maps.Keys(unlisted))
	return nil
}

// compareClient adds a change if the client is new or differs from want, and updates d.clients and d.roles. An
// existing client retains the limits that the file does not mention.
func (d *diff) compareClient(want Client) error {
	change := &operator.ClientChange{
		Name: want.Name, Fingerprint: want.Fingerprint, Role: want.Role, Auth: want.Auth, Login: want.Login,
		After: &operator.Rights{Prefixes: want.Prefixes, Verbs: want.Verbs},
	}
	if old, exists := d.clients[want.Name]; exists {
		change.Before = permissionsOf(old)
		change.After.Limits = permissionsOf(old).Limits // a separate copy, which setLimit modifies
		change.Login = old.Login
		if !(*fsm.LoginBinding)(old.Login).Equal((*fsm.LoginBinding)(want.Login)) {
			change.After.Login = want.Login
		}
	} else {
		if err := d.checkNewClient(want); err != nil {
			return err
		}
		change.Public = want.Public
		d.roles[want.Fingerprint] = want.Role
		d.clients[want.Name] = api.Client{
			Name: want.Name, Fingerprint: want.Fingerprint, Role: want.Role, Public: want.Public, Auth: want.Auth,
		}
	}

	if err := d.checkAuthAndSetExpiry(want, change); err != nil {
		return err
	}
	// A new expiry reactivates an expired client, since checkAuthAndSetExpiry rejects one that is in the past.
	if old := d.clients[want.Name]; old.Ended && !reflect.DeepEqual(old.EndsAt, change.After.EndsAt) {
		old.Ended = false
		d.clients[want.Name] = old
	}

	// A client that replaces another keeps the omitted settings of that client's limits too.
	oldLimits := slices.Concat(d.oldClients[want.Name].Limits, d.oldClients[want.Fingerprint].Limits)
	for _, l := range want.Limits {
		if !l.isRemoval() {
			var err error
			if l.Limit, err = clientcmd.MergeLimit(oldLimits, l.Limit, l.Lifted); err != nil {
				return l.Errorf("%s", strings.ReplaceAll(err.Error(), "--", "")) // the message names flags
			}
		}
		if err := setLimit(change.After, l); err != nil {
			return err
		}
		if err := d.checkLimitedKey(l, oldLimits); err != nil {
			return err
		}
	}
	if n := len(change.After.Limits); n > fsm.MaxUseLimits {
		return want.Field("limits").Errorf("the client would have %d limits, but the maximum is %d",
			n, fsm.MaxUseLimits)
	}
	if !change.After.Equal(change.Before) {
		d.changes = append(d.changes, change)
	}
	return nil
}

// checkLimitedKey refuses a new limit on a key that does not exist, because a misspelt name would leave the intended
// key without its limit. A prefix may match only keys that are created later.
func (d *diff) checkLimitedKey(l Limit, oldLimits []api.Limit) error {
	isOld := slices.ContainsFunc(oldLimits, func(old api.Limit) bool { return old.Keys == l.Keys })
	if isOld || l.isRemoval() || strings.HasSuffix(l.Keys, "*") {
		return nil
	}
	isFileKey := func(key Key) bool { return strings.EqualFold(key.Name, l.Keys) } // limits ignore case
	isClusterKey := func(key api.Key) bool { return strings.EqualFold(key.Name, l.Keys) }
	if slices.ContainsFunc(d.file.Keys, isFileKey) || slices.ContainsFunc(d.cluster.Keys, isClusterKey) {
		return nil
	}
	return l.Errorf("key %s is neither in the file nor in the cluster: correct the name, or write %[1]s* for a prefix",
		l.Keys)
}

// checkNewClient returns an error if the client cannot be added.
func (d *diff) checkNewClient(want Client) error {
	// at is the position in the file that errors refer to. credentialOwner is the client that has want's
	// fingerprint before the changes, or the zero value if there is none.
	at, credentialOwner := want.Field("public"), d.oldClients[want.Fingerprint]
	if want.Auth != api.AuthKey {
		at = want.Place
	}
	if err := safety.CheckLoginOwner((*fsm.LoginBinding)(want.Login)); err != nil {
		return want.Field("login").Errorf("%w", err)
	}
	// An approver's key must meet the same requirements as an operator's, so it is validated as a set of one.
	singletonSet := fsm.OperatorSet{Approvals: 1, Operators: []fsm.Operator{{Name: want.Name, Public: want.Public}}}
	switch role := d.roles[want.Fingerprint]; {
	case role == api.Operator:
		return at.Errorf("this key belongs to an operator or a member, so a client cannot use it: " +
			"generate a separate key with nodectl client new")
	case role != "":
		return at.Errorf("client %s already uses this %s: to rename that client, pass --prune. "+
			"This also removes every other client that the file does not list",
			credentialOwner.Name, cmp.Or(credentialOwner.Auth, "key")) // api.AuthKey is the empty string
	case want.Public == nil && want.Role == api.Approver:
		return at.Errorf("adding an approver requires its public key, not just a fingerprint: " +
			"set the public field to the path of its .pub file")
	case want.Role == api.Approver && singletonSet.Validate() != nil:
		return at.Errorf("an approver cannot sign with this key: %w; "+
			"ask %s to generate a new key with nodectl client new", singletonSet.Validate(), want.Name)
	case len(d.clients) >= fsm.MaxClients:
		return want.Errorf("a cluster cannot have more than %d clients: "+
			"look for unused ones with nodectl client list", fsm.MaxClients)
	}

	// Replacing or renaming a user must not silently drop its limits.
	for _, old := range slices.Concat(credentialOwner.Limits, d.oldClients[want.Name].Limits) {
		repeated := slices.ContainsFunc(want.Limits, func(l Limit) bool { return l.Keys == old.Keys })
		if want.Role == api.User && !repeated {
			return want.Field("limits").Errorf(
				"this client replaces one with a limit on %s: repeat that limit here, or set it to none",
				old.Keys)
		}
	}
	return nil
}

// setLimit adds or replaces the limit on l.Keys in r. If l has neither a count nor hours, it removes the limit.
func setLimit(r *operator.Rights, l Limit) error {
	var old api.Limit
	if i := slices.IndexFunc(r.Limits, func(old api.Limit) bool { return old.Keys == l.Keys }); i >= 0 {
		old = r.Limits[i]
		r.Limits = slices.Delete(r.Limits, i, i+1)
	}
	switch {
	case l.Count == 0 && l.Hours == nil:
		return nil
	case old.Keys == "" && !r.Reaches(l.Limit): // a new limit that covers none of the permitted keys
		return l.Errorf("the limit would have no effect, because it matches no key that the client may use: " +
			"compare it with the client's prefixes and verbs")
	case l.Hours != nil && !reflect.DeepEqual(old, l.Limit) && !isIANAZone(l.Hours.Zone):
		return l.Field("zone").Errorf("unknown time zone %.70q: use a name such as Europe/Berlin or UTC", l.Hours.Zone)
	}
	r.Limits = append(r.Limits, l.Limit)
	return nil
}

// isIANAZone reports whether name is in the IANA time zone database. It rejects the additional names that only some
// machines can load, such as "localtime", which begin with a lower-case letter.
func isIANAZone(name string) bool {
	_, err := time.LoadLocation(name)
	return err == nil && name == path.Clean(name) && name != "Local" && name[0] < 'a'
}

// checkAuthAndSetExpiry checks that the authentication method of an existing fingerprint is unchanged, and sets
// change.After.EndsAt, which stays nil if the client never expires.
//
// want.Ends is nil if the file omits the expiry, and the zero time for "never". The file must specify the expiry of a
// new token, and of a client that replaces one with an expiry.
func (d *diff) checkAuthAndSetExpiry(want Client, change *operator.ClientChange) error {
	at, credentialOwner := want.Field("ends"), d.oldClients[want.Fingerprint]
	oldExpiry := cmp.Or(credentialOwner.EndsAt, d.oldClients[want.Name].EndsAt)
	isNew := change.Before == nil
	switch {
	case d.hasOldClient(want.Fingerprint) && credentialOwner.Auth != want.Auth:
		return want.Field("auth").Errorf("must be %s, to match the existing client with this fingerprint",
			cmp.Or(credentialOwner.Auth, "key"))
	case want.Ends == nil && isNew && want.Auth == api.AuthToken:
		return at.Errorf("a new token requires an expiry: specify a date, a time or never")
	case want.Ends == nil && isNew && oldExpiry != nil:
		return at.Errorf("this client replaces one that expires at %s: specify a date, a time or never",
			describe.ClientExpiry(oldExpiry))
	case want.Ends == nil:
		change.After.EndsAt = oldExpiry
	case !isNew && oldExpiry != nil && oldExpiry.Equal(*want.Ends): // an unchanged expiry may be in the past
		change.After.EndsAt = oldExpiry
	case want.Ends.After(time.Now()):
		change.After.EndsAt = want.Ends
	case !want.Ends.IsZero():
		return at.Errorf("the expiry is in the past: specify a future time, or remove the client")
	}
	return nil
}

// addedTokenNames returns the names of the token clients that want adds to a key's client list, whose current
// fingerprints are in before. It returns an error if want adds a login client.
func (d *diff) addedTokenNames(want Key, before []string) (names []string, _ error) {
	for _, fingerprint := range want.Clients {
		switch c := d.tokensAndLogins[fingerprint]; {
		case slices.Contains(before, fingerprint): // already in the list
		case c.Auth == api.AuthLogin:
			return nil, want.Field("clients").Errorf("client %s %s", c.Name, describe.LoginClientRefusal)
		case c.Auth == api.AuthToken:
			names = append(names, c.Name)
		}
	}
	return names, nil
}

// tokenClusters returns the IDs of the clusters whose tokens work in this one.
func tokenClusters(status api.Status) []string {
	return append([]string{status.Cluster.ID}, status.RebuiltFrom...)
}

// findForeignTokens records the new clients whose tokens were, or may have been, created for another cluster. An
// export lists in Client.Clusters the IDs of all clusters for which a token may have been created. The token is
// certainly foreign only if this cluster accepts none of those IDs.
func (d *diff) findForeignTokens() {
	ids := tokenClusters(d.status)
	for _, c := range d.file.Clients {
		others := slices.DeleteFunc(slices.Clone(c.Clusters), func(id string) bool { return slices.Contains(ids, id) })
		switch {
		case len(others) == 0 || d.hasOldClient(c.Fingerprint): // not foreign, or not new
		case len(others) == len(c.Clusters):
			d.foreignTokens = append(d.foreignTokens, c.Name)
		default:
			d.maybeForeignTokens = append(d.maybeForeignTokens, c.Name)
		}
	}
}

func foreignTokensText(clients []string) string {
	return "these clients are skipped because their tokens are for another cluster: " + strings.Join(clients, ", ") +
		". For each, run nodectl client new --token. " +
		"Then put the new fingerprint in the file, and delete that client's clusters field"
}
