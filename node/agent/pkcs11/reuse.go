package pkcs11

// This file lets a program destroy a key and then generate another with the same CKA_ID or CKA_LABEL.
//
// There are two obstacles. A key's name is derived from these attributes, but the cluster never reuses a
// name, so the new name receives a numeric suffix. And the destroyed key is only pending deletion, so it
// would compete with the new key if it were undeleted. The old key therefore releases the attribute: the
// value is overwritten in its cluster labels (the metadata in api.Key.Labels).
//
// "Label" thus has two meanings. The cluster labels are a map, whose entries storedCKAID and storedCKALabel
// hold the two attributes. In "ID or label", the label is the CKA_LABEL, which defaults to the key's name.

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// ignoreForbidden returns nil if err is a permission error, and err otherwise. Generating a key requires only
// the verb create, so the client may be unable to list or change other keys.
func ignoreForbidden(err error) error {
	if errors.Is(err, &api.Error{Code: api.CodeForbidden}) || errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
		return nil
	}
	return err
}

// findUnusedName returns the first of NAME, NAME.2, NAME.3 and so on that no key has ever had. It returns
// NAME if the client is not permitted to list that key.
func (t *token) findUnusedName(ctx context.Context, name string) (string, error) {
	keys, err := t.fetchKeys(ctx, name, custodian.Narrowing{Limit: 1})
	if err != nil || len(keys) == 0 || keys[0].Name != name {
		return name, ignoreForbidden(err)
	}
	if keys, err = t.fetchKeys(ctx, name+".", custodian.Narrowing{}); err != nil {
		return "", err
	}
	used := map[string]bool{}
	for _, key := range keys {
		used[key.Name] = true
	}
	for n := 2; ; n++ {
		if next := fmt.Sprintf("%s.%d", name, n); !used[next] {
			return next, nil
		}
	}
}

// claimIDAndLabel prepares to assign a CKA_ID and a CKA_LABEL to the named key. It reads both from labels, the
// cluster labels that the key is to have. It refuses a CKA_ID that another key has and, if uniqueLabel is set,
// such a CKA_LABEL too. A key that is pending deletion does not cause a conflict, but releases the value.
func (t *token) claimIDAndLabel(ctx context.Context, name string, labels map[string]string, uniqueLabel bool) error {
	const uniqueID = true
	id, _ := hex.DecodeString(labels[storedCKAID])
	if err := t.claimAttribute(ctx, name, attribute{ckaID, id}, uniqueID); err != nil {
		return err
	}
	return t.claimAttribute(ctx, name, attribute{ckaLabel, []byte(labels[storedCKALabel])}, uniqueLabel)
}

// claimAttribute implements claimIDAndLabel for one attribute. Unless unique is set, the value may remain shared
// with a key that is not being deleted, or with one that the client is not permitted to change.
func (t *token) claimAttribute(ctx context.Context, name string, wanted attribute, unique bool) error {
	if len(wanted.value) == 0 {
		return nil
	}
	keys, err := t.lookUpKeys(ctx, selection{kind: wanted.kind, value: string(wanted.value)})
	if err != nil {
		return ignoreForbidden(err)
	}
	keys = slices.DeleteFunc(keys, func(key api.Key) bool { return key.Name == name })

	// Check for a conflict with a live key before changing anything.
	for _, key := range keys {
		if !anyVersionHas(key, wanted, api.VersionEnabled, api.VersionDisabled) {
			continue
		}
		if !unique {
			return nil
		}
		return refuse(ckrAttributeValueInvalid, "key %s already has this ID or label: choose another", key.Name)
	}

	// Release the value from the keys that are pending deletion.
	for _, key := range keys {
		if !anyVersionHas(key, wanted, api.VersionPending) {
			continue
		}
		err := t.releaseAttribute(ctx, key, wanted)
		if mayStayShared := !unique && ignoreForbidden(err) == nil; err != nil && !mayStayShared {
			return fmt.Errorf("pkcs11: cannot reuse the ID or label of key %s, which is pending deletion: %w",
				key.Name, err)
		}
	}
	return nil
}

// anyVersionHas reports whether a version of key in one of the given states has the ID or label wanted.
// The key's name counts as a label of every version, because a search for that label and a version's ID
// finds the version. This no longer applies once releaseAttribute has marked the name as released.
func anyVersionHas(key api.Key, wanted attribute, states ...string) bool {
	return slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool {
		objects := versionObjects(key, v)
		if len(objects) == 0 || !slices.Contains(states, v.State) {
			return false
		}
		byName := wanted.kind == ckaLabel && string(wanted.value) == key.Name && !isNameReleased(key)
		return byName || objects[0].matches(template{wanted})
	})
}

// releaseAttribute removes a CKA_ID or CKA_LABEL from key. It overwrites the cluster label that stores the value
// instead of deleting it, because a relay (a process that forwards calls to the agent) cannot delete labels.
func (t *token) releaseAttribute(ctx context.Context, key api.Key, held attribute) error {
	labels := map[string]string{}
	maps.Copy(labels, key.Labels)
	switch {
	case held.kind == ckaID:
		labels[storedCKAID] = ""
	case string(held.value) == key.Name:
		// An empty label would default to the name. NAME@1 instead marks the name as released.
		labels[storedCKALabel] = custodian.Ref(key.Name, 1)
	default:
		labels[storedCKALabel] = ""
	}
	_, err := t.config.Custodian.LabelKey(ctx, key.Name, labels)
	return err
}
