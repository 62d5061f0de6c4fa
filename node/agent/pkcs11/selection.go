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

// fewKeys is up to how many keys one list of all serves every search.
const fewKeys = 100

// errLarge ends the list of a token that has more than fewKeys.
var errLarge = errors.New("pkcs11: the token has many keys")

// selection says which keys a list has. The zero value is all.
type selection struct {
	few   bool          // all, unless there are more than fewKeys
	kind  attributeType // ckaID or ckaLabel: those with an object that may have this value
	value string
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

// keysOf returns the keys of a selection, by name.
func (t *token) keysOf(ctx context.Context, of selection) ([]api.Key, error) {
	if of.kind != 0 {
		return t.lookUp(ctx, of)
	}
	var narrowing agent.Narrowing
	if of.few {
		narrowing.Limit = fewKeys + 1
	}
	keys, err := t.collect(ctx, t.config.Prefix, narrowing)
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.large = len(keys) > fewKeys; t.large && of.few {
		return nil, errLarge
	}
	return keys, nil
}

// lookUp returns the key that an ID or a label names, and those for which a program has chosen it.
func (t *token) lookUp(ctx context.Context, of selection) ([]api.Key, error) {
	config, err := t.config.identified(ctx)
	if err != nil {
		return nil, err
	}
	var named, chosen []api.Key
	var unnamed, unchosen error
	if name, _, err := agent.ParseRef(of.value); err == nil && keyname.Valid(name) && strings.HasPrefix(name, config.Prefix) {
		named, unnamed = t.collect(ctx, name, agent.Narrowing{Limit: 1}) // a name is the first of those that begin with it
		named = slices.DeleteFunc(named, func(key api.Key) bool { return key.Name != name })
	}
	label, value := labelLabel, of.value
	if of.kind == ckaID {
		label, value = labelID, hex.EncodeToString([]byte(of.value))
	}
	if value != "" && len(value) <= maxLabel && utf8.ValidString(value) {
		chosen, unchosen = t.labelled(ctx, label, value)
		if upper := strings.ToUpper(value); of.kind == ckaID && upper != value && len(named)+len(chosen) == 0 && unchosen == nil {
			chosen, unchosen = t.labelled(ctx, label, upper) // as a person may have written it
		}
	}
	keys := slices.Concat(named, chosen)
	for _, err := range []error{unnamed, unchosen} {
		// A node without a majority refuses to say that there are no such keys.
		if err != nil && (len(keys) == 0 || !errors.Is(err, &api.Error{Code: api.CodeNoQuorum})) {
			return nil, err
		}
	}
	slices.SortFunc(keys, func(a, b api.Key) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(keys, func(a, b api.Key) bool { return a.Name == b.Name }), nil
}

func (t *token) labelled(ctx context.Context, label, value string) ([]api.Key, error) {
	keys, err := t.collect(ctx, t.config.Prefix, agent.Narrowing{Label: label + "=" + value})
	return slices.DeleteFunc(keys, func(key api.Key) bool { return key.Labels[label] != value }), err
}

// collect returns the keys with a prefix, up to the narrowing's limit.
func (t *token) collect(ctx context.Context, prefix string, narrowing agent.Narrowing) (keys []api.Key, err error) {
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
