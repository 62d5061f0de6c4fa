package console

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// keyUser describes what one operator or client may do with a key.
//
// A client may use a key if one of the client's prefixes matches the key's name, and only with the verbs that both
// the client and the key's usage allow. A key can also be restricted to a list of "named" clients, which excludes
// everyone else, even operators.
type keyUser struct {
	Name        string     `json:"name"`
	Fingerprint string     `json:"fingerprint"`
	Role        api.Who    `json:"role"`
	Prefixes    []string   `json:"prefixes,omitempty"` // the user's prefixes that match the key
	Named       bool       `json:"named"`              // the key's list of clients includes the user
	Expiry      *time.Time `json:"expiry,omitempty"`
	Verbs       []api.Verb `json:"verbs,omitempty"`
	Obstacle    string     `json:"obstacle,omitempty"` // why Verbs is empty
}

// keyUsers returns an entry for each operator, and for each client that has a matching prefix or that key names.
// It mirrors fsm.View.MayUse, which cannot be called without a node's state.
// TestConsoleAgreesOnWhoMayUseAKey compares the result with what a node enforces.
func keyUsers(key api.Key, operators []api.OperatorKey, clients []api.Client) (users []keyUser) {
	var all []api.Client
	for _, o := range operators {
		// An operator is treated as a client that has every verb of the key and a prefix that matches all keys.
		all = append(all, api.Client{Name: o.Name, Fingerprint: o.Fingerprint, Role: api.Operator,
			Prefixes: []string{""}, Verbs: key.Usage})
	}
	for _, c := range append(all, clients...) {
		u := keyUser{Name: c.Name, Fingerprint: c.Fingerprint, Role: c.Role,
			Named: slices.Contains(key.Clients, c.Fingerprint), Expiry: c.EndsAt}
		u.Prefixes = slices.DeleteFunc(slices.Clone(c.Prefixes),
			func(p string) bool { return !strings.HasPrefix(key.Name, p) })
		commonVerbs := slices.DeleteFunc(slices.Clone(key.Usage),
			func(v api.Verb) bool { return !slices.Contains(c.Verbs, v) })
		switch {
		case len(u.Prefixes) == 0 && !u.Named:
			continue
		case c.Ended:
			u.Obstacle = "expired"
		case len(u.Prefixes) == 0:
			u.Obstacle = "none of the client's prefixes matches the key"
		case len(key.Clients) > 0 && !u.Named:
			u.Obstacle = "the key is restricted to other clients"
		case slices.Contains(key.AbsentClients, c.Fingerprint):
			// AbsentClients lists the named clients that do not exist or are logins, and c exists.
			u.Obstacle = "a login cannot use a key that is restricted to specific clients"
		case len(commonVerbs) == 0:
			u.Obstacle = "the key's usage allows none of the client's verbs"
		default:
			u.Verbs = commonVerbs
		}
		users = append(users, u)
	}
	return users
}

// usersOfKey fetches a key, the operators and the clients, and returns the result of keyUsers for them.
func (c *cluster) usersOfKey(ctx context.Context, q api.KeyRequest) (map[string][]keyUser, error) {
	var k api.Key
	if err := c.call(ctx, api.KeyShow, api.KeyQuery(q), &k); err != nil {
		return nil, err
	}
	var set api.OperatorSet
	if err := c.call(ctx, api.OperatorList, nil, &set); err != nil {
		return nil, err
	}
	var list api.Clients
	err := c.call(ctx, api.ClientList, nil, &list)
	return map[string][]keyUser{"users": keyUsers(k, set.Operators, list.Clients)}, err
}
