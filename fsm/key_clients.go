package fsm

import (
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// clientNotListedSuffix ends the refusal of a caller whom a key does not name.
const clientNotListedSuffix = " is only for the clients that its policy names, and this client is not one of them"

// IsClientNotListed reports whether a caller was refused because the key names other clients.
func IsClientNotListed(err *Error) bool {
	return err.Code == NotAllowed && strings.HasSuffix(err.Message, clientNotListedSuffix)
}

// Admits reports whether a key's policy lets a caller use the key. The caller also needs the right to do so.
// A key that names its clients admits no login, even a named one: any member can make a session for it.
func (v *View) Admits(p KeyPolicy, who dkek.Fingerprint) bool {
	return len(p.Clients) == 0 || v.inClientList(p.Clients, who) && v.AuthOf(who) != AuthLogin
}

// AbsentClients returns those of these fingerprints that belong to no user, operator or member.
// A login counts as absent.
func (v *View) AbsentClients(named []dkek.Fingerprint) []dkek.Fingerprint {
	return slices.DeleteFunc(slices.Clone(named), func(f dkek.Fingerprint) bool {
		if client, ok := v.Client(f); ok && client.Role == RoleUser {
			return client.Auth != AuthLogin
		}
		for m := range v.Members() {
			if v.inClientList([]dkek.Fingerprint{f}, m.Fingerprint) {
				return true
			}
		}
		_, ok := v.Operator(f)
		return ok
	})
}

// NamedClients returns each fingerprint that some key names, ascending. It does not go through the keys.
func (v *View) NamedClients() (named []dkek.Fingerprint) {
	for from, more := indexKeysByClient, true; more; {
		more = false
		for entry := range v.tables.scanFrom(tableIndexes, byPrimaryKey, from) {
			if rest, ok := strings.CutPrefix(string(entry), indexKeysByClient); ok {
				client := dkek.Fingerprint([]byte(rest))
				named = append(named, client)
				from, more = clientIndexPrefix(client)+"\xff", true // after every name
			}
			break
		}
	}
	return named
}

// KeysNaming is [View.Keys] for the keys whose policy names a client.
func (v *View) KeysNaming(client dkek.Fingerprint, prefix, after string) iter.Seq[*Key] {
	return func(yield func(*Key) bool) {
		for k := range scanIndex[*Key](v, TableKeys, clientIndexPrefix(client), scanStartName(prefix, after)) {
			if !strings.HasPrefix(k.Name, prefix) || !yield(k) {
				return
			}
		}
	}
}

func clientIndexPrefix(client dkek.Fingerprint) string { return indexKeysByClient + string(client[:]) }
