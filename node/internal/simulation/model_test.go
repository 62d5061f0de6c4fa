package simulation_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// model is what users were told about the things that a restore takes back.
type model struct {
	versions map[ref]*version
	labels   map[string]string      // by the name of the key
	clients  map[string]*limits     // by name
	settings map[string]keySettings // by the name of the key
	grants   map[*person]grant      // of the bearers among the clients
}

func (m model) clone() model {
	return model{
		versions: cloneValues(m.versions), labels: maps.Clone(m.labels), clients: cloneValues(m.clients),
		settings: maps.Clone(m.settings), grants: maps.Clone(m.grants),
	}
}

func cloneValues[K comparable, V any](from map[K]*V) map[K]*V {
	to := map[K]*V{}
	for key, value := range from {
		to[key] = new(*value)
	}
	return to
}

// keyNames are the names that keys get. The beginning of a name, after any mount, says the type of its key.
func (s setup) keyNames() []string {
	last := "ec-cA"
	if s.transit {
		return []string{"transit/aes-a", "transit/aes-b", "transit/ec-a", "transit/ec-b", "transit/" + last}
	}
	return []string{"aes-a", "aes-b", "ec-a", "ec-b", last, "hmac-a", "mldsa-a"}
}

var keyTypes = map[string]hsm.KeyType{"aes": hsm.AES256, "ec": hsm.ECDSAP256, "hmac": hsm.HMAC384, "mldsa": hsm.MLDSA44}

func typeOf(name string) hsm.KeyType {
	family, _, _ := strings.Cut(strings.TrimPrefix(name, "transit/"), "-")
	return keyTypes[family]
}

func isAES(name string) bool { return typeOf(name) == hsm.AES256 }
func isEC(name string) bool  { return typeOf(name) == hsm.ECDSAP256 }

// usageOf returns all that a key's type can do.
func usageOf(name string) (usage []api.Verb) {
	for _, verb := range fsm.SupportedVerbs(typeOf(name)).Names() {
		usage = append(usage, api.Verb(verb))
	}
	return usage
}

// A ref names a version of a key.
type ref struct {
	name   string
	number uint32
}

func (r ref) String() string { return fmt.Sprintf("%s@%d", r.name, r.number) }

type version struct {
	ref
	state  string   // enabled, disabled, or pending deletion, which includes what follows it
	before string   // the state before the deletion
	mark   string   // with which it was disabled, while that can enable it
	chain  [][]byte // its certificates
	// attested says that it was shown with the statement of its card.
	attested bool
	// wait is how long the deletion waits. The version must not be destroyed before due.
	wait time.Duration
	due  time.Time
	*material
}

// material is how users recognise a version. The copies of the model share it.
type material struct {
	public     []byte             // of a key pair
	ciphertext []byte             // of the version's name under an AES key, once a user has encrypted it
	mac        []byte             // of that name, once a user has asked for it
	signed     *api.VerifyRequest // the last signature of a key pair
	wrappedBy  []string           // the check values of all DKEKs that have wrapped it, in that order
}

// mayBeGone reports whether the cluster may destroy the version before the next request ends.
func (v *version) mayBeGone(now time.Time) bool {
	return v.state == api.VersionPending && v.due.Before(now.Add(2*patience))
}

// sorted returns the versions for which keep is true, by name and number.
func sorted(versions map[ref]*version, keep func(*version) bool) []*version {
	all := slices.DeleteFunc(slices.Collect(maps.Values(versions)), func(v *version) bool { return !keep(v) })
	slices.SortFunc(all, func(a, b *version) int {
		if a.name != b.name {
			return strings.Compare(a.name, b.name)
		}
		return int(a.number) - int(b.number)
	})
	return all
}

func everyVersion(*version) bool { return true }

// inState returns the versions that are in one of these states.
func (m model) inState(states ...string) []*version {
	return sorted(m.versions, func(v *version) bool { return slices.Contains(states, v.state) })
}

// newest returns the newest version of a key, or nil if there is no such key.
func (m model) newest(name string) *version {
	all := sorted(m.versions, func(v *version) bool { return v.name == name })
	if len(all) == 0 {
		return nil
	}
	return all[len(all)-1]
}

// limits are those of one client, on all keys.
type limits struct {
	count       int       // uses in a day; 0 is any number
	from, until time.Time // the hours of each day, on one day; zero is always
	// known is set when all nodes know the limits. used counts the uses since then, and since the
	// last fault or jump of the clocks: with those, a rate is not exact.
	known bool
	used  int
}

func (l *limits) any() bool { return l.count > 0 || !l.until.IsZero() }

// allowsAt reports whether a use may end at this time. It may have been admitted a moment earlier.
func (l *limits) allowsAt(now time.Time) bool {
	return l.until.IsZero() || now.Sub(l.from)%(24*time.Hour) < l.until.Sub(l.from)+30*time.Second
}

// A rule says who must approve what is done with a key. A restore does not take it back.
type rule struct {
	needed    int
	approvers []*person
	pinned    map[string]bool // the members of which users were told that they have pinned it
}
