package pkcs11

// This file fetches the keys that a search needs. A small token serves all searches from one list of its
// keys. That list is slow to fetch for a large token, which looks keys up by ID or label where it can.
//
// By default, a key's CKA_ID and CKA_LABEL are NAME or NAME@VERSION. Values that a program has chosen are
// stored in the key's cluster labels (the metadata in api.Key.Labels), by which an custodian.Narrowing can filter.

import (
	"context"
	"encoding/hex"
	"errors"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// smallTokenLimit is the maximum number of keys in a small token.
const smallTokenLimit = 100

// errLargeToken means that a selection with onlyIfSmall found more than smallTokenLimit keys.
var errLargeToken = errors.New("pkcs11: the token has many keys")

// selection specifies which keys to list. The zero value selects all keys.
type selection struct {
	onlyIfSmall bool          // select all keys, but fail with errLargeToken if the token is large
	kind        attributeType // if ckaID or ckaLabel, select the keys for which this attribute may equal value
	value       string
}

func (s selection) selectsAllKeys() bool { return s.kind == 0 }

// selectionOf returns a selection for the ID in a search or, failing that, for its label. It returns false if
// the search has neither.
func selectionOf(wanted template) (selection, bool) {
	for _, kind := range []attributeType{ckaID, ckaLabel} {
		if value, ok := wanted.value(kind); ok {
			return selection{kind: kind, value: string(value)}, true
		}
	}
	return selection{}, false
}

// fetchSelectedKeys returns the keys that sel selects, sorted by name. Unless sel has an ID or a label, it
// also records in t.large whether the token is large.
func (t *token) fetchSelectedKeys(ctx context.Context, sel selection) ([]api.Key, error) {
	if !sel.selectsAllKeys() {
		return t.lookUpKeys(ctx, sel)
	}
	var narrowing custodian.Narrowing
	if sel.onlyIfSmall {
		narrowing.Limit = smallTokenLimit + 1
	}
	keys, err := t.fetchKeys(ctx, t.config.Prefix, narrowing)
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.large = len(keys) > smallTokenLimit
	if t.large && sel.onlyIfSmall {
		return nil, errLargeToken
	}
	return keys, nil
}

// lookUpKeys returns the keys that may have the ID or label in sel, sorted by name. These are the key to which the
// value refers as NAME or NAME@VERSION, and the keys to which a program has assigned the value.
func (t *token) lookUpKeys(ctx context.Context, sel selection) ([]api.Key, error) {
	// config.Prefix is the prefix of all key names in the token. It may have to be fetched from [Config.Origin].
	config, err := t.config.withOriginIdentity(ctx)
	if err != nil {
		return nil, err
	}

	// Query by name. The errors of both queries are evaluated together below.
	var byName, byLabel []api.Key
	var nameErr, labelErr error
	name, _, err := custodian.ParseRef(sel.value)
	if err == nil && custodian.IsKeyName(name) && strings.HasPrefix(name, config.Prefix) {
		// A name sorts before all other names that have it as a prefix, so one result is enough.
		byName, nameErr = t.fetchKeys(ctx, name, custodian.Narrowing{Limit: 1})
		byName = slices.DeleteFunc(byName, func(key api.Key) bool { return key.Name != name })
	}

	// Query by cluster label, unless no cluster label can have the value.
	clusterLabel, value := storedCKALabel, sel.value
	if sel.kind == ckaID {
		clusterLabel, value = storedCKAID, hex.EncodeToString([]byte(sel.value))
	}
	if value != "" && len(value) <= maxLabel && utf8.ValidString(value) {
		byLabel, labelErr = t.fetchKeysWithLabel(ctx, clusterLabel, value)
		notFound := len(byName)+len(byLabel) == 0 && labelErr == nil
		// A person who set the ID by hand may have entered upper-case hexadecimal.
		if upper := strings.ToUpper(value); sel.kind == ckaID && upper != value && notFound {
			byLabel, labelErr = t.fetchKeysWithLabel(ctx, clusterLabel, upper)
		}
	}

	keys := slices.Concat(byName, byLabel)
	for _, err := range []error{nameErr, labelErr} {
		// A node without a quorum returns an error instead of an empty list. Ignore that error if the
		// other query found a key.
		if err != nil && (len(keys) == 0 || !errors.Is(err, &api.Error{Code: api.CodeNoQuorum})) {
			return nil, err
		}
	}
	slices.SortFunc(keys, func(a, b api.Key) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(keys, func(a, b api.Key) bool { return a.Name == b.Name }), nil
}

// fetchKeysWithLabel returns the token's keys that have the cluster label label=value. It filters the result
// because a custodian may ignore the narrowing.
func (t *token) fetchKeysWithLabel(ctx context.Context, label, value string) ([]api.Key, error) {
	keys, err := t.fetchKeys(ctx, t.config.Prefix, custodian.Narrowing{Label: label + "=" + value})
	return slices.DeleteFunc(keys, func(key api.Key) bool { return key.Labels[label] != value }), err
}

// fetchKeys returns the keys whose names begin with prefix. It stops after narrowing.Limit keys, if that is set.
func (t *token) fetchKeys(ctx context.Context, prefix string, narrowing custodian.Narrowing) (
	keys []api.Key, err error,
) {
	for key, err := range t.config.Custodian.Keys(custodian.WithNarrowing(ctx, narrowing), prefix) {
		if err != nil {
			return nil, err
		}
		keys = append(keys, key)
		if len(keys) == narrowing.Limit {
			break
		}
	}
	return keys, nil
}
