package pkcs11

import (
	"context"
	"encoding/hex"
	"errors"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/internal/keyname"
	"github.com/keycustodian/keycustodian/node/api"
)

// smallTokenLimit is up to how many keys one list of all serves every search.
const smallTokenLimit = 100

// errLargeToken ends the list of a token that has more than smallTokenLimit.
var errLargeToken = errors.New("pkcs11: the token has many keys")

// selection says which keys a list has. The zero value is all.
type selection struct {
	onlyIfSmall bool          // all, unless there are more than smallTokenLimit
	kind        attributeType // ckaID or ckaLabel: those with an object that may have this value
	value       string
}

// selectionOf returns the selection by the ID or the label in a search, if it has one.
func selectionOf(wanted template) (selection, bool) {
	for _, kind := range []attributeType{ckaID, ckaLabel} {
		if value, ok := wanted.value(kind); ok {
			return selection{kind: kind, value: string(value)}, true
		}
	}
	return selection{}, false
}

// fetchSelectedKeys returns the keys of a selection, by name.
func (t *token) fetchSelectedKeys(ctx context.Context, sel selection) ([]api.Key, error) {
	if sel.kind != 0 {
		return t.lookUpKeys(ctx, sel)
	}
	var narrowing agent.Narrowing
	if sel.onlyIfSmall {
		narrowing.Limit = smallTokenLimit + 1
	}
	keys, err := t.fetchKeys(ctx, t.config.Prefix, narrowing)
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.large = len(keys) > smallTokenLimit; t.large && sel.onlyIfSmall {
		return nil, errLargeToken
	}
	return keys, nil
}

// lookUpKeys returns the key that an ID or a label names, and those for which a program has chosen it.
func (t *token) lookUpKeys(ctx context.Context, sel selection) ([]api.Key, error) {
	config, err := t.config.withOriginIdentity(ctx)
	if err != nil {
		return nil, err
	}
	var named, chosen []api.Key
	var namedErr, chosenErr error
	if name, _, err := agent.ParseRef(sel.value); err == nil && keyname.Valid(name) && strings.HasPrefix(name, config.Prefix) {
		named, namedErr = t.fetchKeys(ctx, name, agent.Narrowing{Limit: 1}) // a name is the first of those that begin with it
		named = slices.DeleteFunc(named, func(key api.Key) bool { return key.Name != name })
	}
	label, value := labelLabel, sel.value
	if sel.kind == ckaID {
		label, value = labelID, hex.EncodeToString([]byte(sel.value))
	}
	if value != "" && len(value) <= maxLabel && utf8.ValidString(value) {
		chosen, chosenErr = t.fetchKeysWithLabel(ctx, label, value)
		if upper := strings.ToUpper(value); sel.kind == ckaID && upper != value && len(named)+len(chosen) == 0 && chosenErr == nil {
			chosen, chosenErr = t.fetchKeysWithLabel(ctx, label, upper) // as a person may have written it
		}
	}
	keys := slices.Concat(named, chosen)
	for _, err := range []error{namedErr, chosenErr} {
		// A node without a majority refuses to say that there are no such keys.
		if err != nil && (len(keys) == 0 || !errors.Is(err, &api.Error{Code: api.CodeNoQuorum})) {
			return nil, err
		}
	}
	slices.SortFunc(keys, func(a, b api.Key) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(keys, func(a, b api.Key) bool { return a.Name == b.Name }), nil
}

func (t *token) fetchKeysWithLabel(ctx context.Context, label, value string) ([]api.Key, error) {
	keys, err := t.fetchKeys(ctx, t.config.Prefix, agent.Narrowing{Label: label + "=" + value})
	return slices.DeleteFunc(keys, func(key api.Key) bool { return key.Labels[label] != value }), err
}

// fetchKeys returns the keys with a prefix, up to the narrowing's limit.
func (t *token) fetchKeys(ctx context.Context, prefix string, narrowing agent.Narrowing) (keys []api.Key, err error) {
	for key, err := range t.config.Custodian.Keys(agent.WithNarrowing(ctx, narrowing), prefix) {
		if err != nil {
			return nil, err
		}
		if keys = append(keys, key); len(keys) == narrowing.Limit {
			break
		}
	}
	return keys, nil
}
