// Package impliedverbs warns of clients that can achieve more than their verbs name, because a key serves two
// purposes. [fsm.Key.ImplyingVerbs] defines the cases.
//
// [ForClients] searches a cluster's keys, and [ForKeys] checks keys that the caller supplies, which need not exist yet.
// Both return a bounded number of warnings. They ignore approval rules and limits, which only slow an attack down.
package impliedverbs

import (
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

const (
	maxWarnings = 5 // further cases are only counted
	maxKeyNames = 3 // in one warning

	// maxDeletedKeys is how many deleted keys one search skips. After that, each scan ends at its first deleted key,
	// so that a million of them do not slow down the status.
	maxDeletedKeys = 10_000
)

// An implication is a way in which the verb granted yields part of the verb implied.
type implication struct {
	granted, implied fsm.Verbs
	effect           string // what the client can do; the names of the keys follow
	safeUsage        string // the usage of a key on which granted implies nothing
}

var implications = []implication{
	{fsm.MAC, fsm.Decrypt, "test guesses of the data that is encrypted with", "mac"},
	{fsm.Decrypt, fsm.Sign, "forge signatures of", "encrypt,decrypt"},
	{fsm.Sign, fsm.Decrypt, "decrypt the data that is encrypted with", "sign,verify"},
}

// ForClients returns the warnings about what clients can do with the keys in view. The clients need not be in view.
// now is the time in Unix milliseconds, which determines whether a client has expired.
func ForClients(view *fsm.View, clients iter.Seq[*fsm.Client], now int64) []string {
	deleted := 0
	return collectWarnings(clients, now, func(c *fsm.Client, verb fsm.Verbs, prefix string) iter.Seq[*fsm.Key] {
		return func(yield func(*fsm.Key) bool) {
			for key := range view.KeysWithImplyingVerb(verb, prefix, c.Fingerprint) {
				if !admits(key, c) {
					return // only restricted keys remain, and c is a login
				}
				if view.KeyDeleted(key) {
					if deleted++; deleted > maxDeletedKeys {
						return
					}
				} else if !yield(key) {
					return
				}
			}
		}
	})
}

// ForKeys is like [ForClients], but checks the given keys.
func ForKeys(keys []*fsm.Key, clients iter.Seq[*fsm.Client], now int64) []string {
	keys = slices.DeleteFunc(slices.Clone(keys), func(key *fsm.Key) bool { return key.ImplyingVerbs() == 0 })
	if len(keys) == 0 {
		return nil
	}
	return collectWarnings(clients, now, func(c *fsm.Client, verb fsm.Verbs, prefix string) iter.Seq[*fsm.Key] {
		return func(yield func(*fsm.Key) bool) {
			for _, key := range keys {
				matches := strings.HasPrefix(key.Name, prefix) && key.ImplyingVerbs()&verb != 0 && admits(key, c)
				if matches && !yield(key) {
					return
				}
			}
		}
	})
}

// admits is like [fsm.View.Admits], but also works for a client that has yet to be added.
func admits(key *fsm.Key, c *fsm.Client) bool {
	listed := key.Policy.Clients
	return len(listed) == 0 || (c.Auth != fsm.AuthLogin && slices.Contains(listed, c.Fingerprint))
}

// A keySearch yields the keys under prefix that admit c, and on which verb implies another verb.
type keySearch func(c *fsm.Client, verb fsm.Verbs, prefix string) iter.Seq[*fsm.Key]

// collectWarnings returns a warning for each client and implication for which search finds a key.
func collectWarnings(clients iter.Seq[*fsm.Client], now int64, search keySearch) (warnings []string) {
	for c := range clients {
		for _, i := range implications {
			if c.Verbs&(i.granted|i.implied) != i.granted || c.Expired(now) {
				continue
			}
			if names := listKeys(c, i.granted, search); names != "" {
				warnings = append(warnings, fmt.Sprintf("client %s has no permission to %s, but can use %s to %s key %s. "+
					"Create separate keys with --usage %s, and limit the client to them with "+
					"nodectl client set CLIENT --prefix PREFIX --wait (docs/tasks/keys.md)",
					c.Name, i.implied, i.granted, i.effect, names, i.safeUsage))
			}
		}
	}
	slices.Sort(warnings)
	if more := len(warnings) - maxWarnings; more > 0 {
		warnings = append(warnings[:maxWarnings], fmt.Sprintf("%s about keys with two purposes omitted: "+
			"resolve the others, then run nodectl cluster diagnose",
			words.Count(more, "more warning", "more warnings")))
	}
	return warnings
}

// listKeys returns the names of the first few keys that search finds under the client's prefixes, or "".
func listKeys(c *fsm.Client, verb fsm.Verbs, search keySearch) string {
	var names []string
	for _, prefix := range c.Prefixes {
		for key := range search(c, verb, prefix) {
			if slices.Contains(names, key.Name) { // prefixes can overlap
				continue
			}
			if len(names) == maxKeyNames {
				return strings.Join(names, ", ") + " and others"
			}
			names = append(names, key.Name)
		}
	}
	return strings.Join(names, ", ")
}
