package fsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
)

// A key can be restricted to the callers whose fingerprints are listed in KeyPolicy.Clients. This
// file has the queries about those client lists. They use an index, a sorted set of strings that
// has one entry for each pair of a listed client and a key (see clientIndexPrefix).

// IsClientNotListed reports whether err refuses a caller because the caller is missing from the
// key's client list. It matches the message, because the stored format of an [Error] has no field
// for the cause. It is false for the refusal of a login, which has a different message.
func IsClientNotListed(err *Error) bool {
	return err.Code == NotAllowed && strings.HasSuffix(err.Message, phrase.ClientNotListedSuffix)
}

// Admits reports whether a key's policy allows caller to use the key. It does not check the
// caller's own permissions, which are required as well.
//
// A key with a client list admits no login (a client that authenticates with a JWT), even a listed
// one, because any member can create a session for a login.
func (v *View) Admits(policy KeyPolicy, caller dkek.Fingerprint) bool {
	if len(policy.Clients) == 0 {
		return true
	}
	return v.inClientList(policy.Clients, caller) && v.AuthOf(caller) != AuthLogin
}

// AbsentClients returns the useless entries of a client list, such as the fingerprints of removed
// clients, and those of logins, which [View.Admits] never accepts. It does not report a client merely
// because the client has expired or has no permission for the key.
func (v *View) AbsentClients(listed []dkek.Fingerprint) []dkek.Fingerprint {
	return slices.DeleteFunc(slices.Clone(listed), v.isListedClientPresent)
}

// isListedClientPresent reports whether an entry of a client list belongs to an operator, a member,
// or a client that has [RoleUser] and is not a login.
func (v *View) isListedClientPresent(fingerprint dkek.Fingerprint) bool {
	if client, ok := v.Client(fingerprint); ok && client.Role == RoleUser {
		return client.Auth != AuthLogin
	}
	for member := range v.Members() {
		// The entry can be the member's current node key, or one that it had earlier.
		if v.inClientList([]dkek.Fingerprint{fingerprint}, member.Fingerprint) {
			return true
		}
	}
	_, ok := v.Operator(fingerprint)
	return ok
}

// NamedClients returns the distinct fingerprints in the client lists of all keys, in ascending
// order. It performs one index lookup for each fingerprint, however many keys list it.
func (v *View) NamedClients() (clients []dkek.Fingerprint) {
	from := indexKeysByClient // the prefix of all entries of this index
	for {
		client, ok := v.firstIndexedClient(from)
		if !ok {
			return clients
		}
		clients = append(clients, client)
		// Skip the client's other entries: the byte 0xff sorts after every key name.
		from = clientIndexPrefix(client) + "\xff"
	}
}

// firstIndexedClient returns the client of the first index entry at or after from. It returns false
// if there is no such entry, or if the entry belongs to a different index (all indexes share one table).
func (v *View) firstIndexedClient(from string) (dkek.Fingerprint, bool) {
	for entry := range v.tables.scanFrom(tableIndexes, byPrimaryKey, from) {
		rest, ok := strings.CutPrefix(string(entry), indexKeysByClient)
		if !ok {
			break
		}
		return dkek.Fingerprint([]byte(rest)), true // the conversion drops the trailing key name
	}
	return dkek.Fingerprint{}, false
}

// KeysNaming yields the keys whose client list contains client, in the order of their names. As in
// [View.Keys], it yields only names that begin with prefix and sort later than after.
func (v *View) KeysNaming(client dkek.Fingerprint, prefix, after string) iter.Seq[*Key] {
	return func(yield func(*Key) bool) {
		for key := range scanIndex[*Key](v, TableKeys, clientIndexPrefix(client), scanStartName(prefix, after)) {
			if !strings.HasPrefix(key.Name, prefix) || !yield(key) {
				return
			}
		}
	}
}

// clientIndexPrefix returns the common prefix of the index entries for the keys that list client.
// Each entry consists of this prefix and the name of a key.
func clientIndexPrefix(client dkek.Fingerprint) string { return indexKeysByClient + string(client[:]) }
