package pkcs11

// This file lets programs reuse an ID or a label, although the cluster never reuses a key's name.

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// ignoreForbidden drops the refusal for a right that the client lacks. To make a key it needs only the verb create.
func ignoreForbidden(err error) error {
	if errors.Is(err, &api.Error{Code: api.CodeForbidden}) || errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
		return nil
	}
	return err
}

// findUnusedName returns the first of NAME, NAME.2, NAME.3 and so on that no key has ever had.
func (t *token) findUnusedName(ctx context.Context, name string) (string, error) {
	keys, err := t.fetchKeys(ctx, name, agent.Narrowing{Limit: 1})
	if len(keys) == 0 || keys[0].Name != name {
		return name, ignoreForbidden(err)
	}
	if keys, err = t.fetchKeys(ctx, name+".", agent.Narrowing{}); err != nil {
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

// claimIDAndLabel is called before the key with this name gets the ID and the label in labels. It refuses an ID that another
// key has, and with uniqueLabel such a label too. Keys that are pending deletion lose them first, so that no
// program finds an undeleted key in place of its successor.
func (t *token) claimIDAndLabel(ctx context.Context, name string, labels map[string]string, uniqueLabel bool) error {
	id, _ := hex.DecodeString(labels[labelID])
	if err := t.claimAttribute(ctx, name, attribute{ckaID, id}, true); err != nil {
		return err
	}
	return t.claimAttribute(ctx, name, attribute{ckaLabel, []byte(labels[labelLabel])}, uniqueLabel)
}

func (t *token) claimAttribute(ctx context.Context, name string, wanted attribute, unique bool) error {
	if len(wanted.value) == 0 {
		return nil
	}
	keys, err := t.lookUpKeys(ctx, selection{kind: wanted.kind, value: string(wanted.value)})
	if err != nil {
		return ignoreForbidden(err)
	}
	keys = slices.DeleteFunc(keys, func(key api.Key) bool { return key.Name == name })
	for _, key := range keys {
		if !anyVersionHas(key, wanted, api.VersionEnabled, api.VersionDisabled) {
			continue
		}
		if !unique {
			return nil
		}
		return refuse(ckrAttributeValueInvalid, "key %s has this ID or label already: choose another", key.Name)
	}
	for _, key := range keys {
		if !anyVersionHas(key, wanted, api.VersionPending) {
			continue
		}
		if err := t.releaseAttribute(ctx, key, wanted); err != nil && (unique || ignoreForbidden(err) != nil) {
			return fmt.Errorf("pkcs11: take the ID or label from %s, which can still be undeleted: %w", key.Name, err)
		}
	}
	return nil
}

// anyVersionHas reports whether a version in one of these states has an ID or a label. All versions have the key's name as
// a label, since a search that adds their ID finds them by it.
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

// releaseAttribute takes an ID or a label from a key. The key's label becomes empty, because a relay cannot remove one.
func (t *token) releaseAttribute(ctx context.Context, key api.Key, held attribute) error {
	m, ok := t.config.Custodian.(manager)
	if !ok {
		return &api.Error{Code: api.CodeForbidden, Message: "this token changes no keys"}
	}
	labels := map[string]string{}
	maps.Copy(labels, key.Labels)
	switch {
	case held.kind == ckaID:
		labels[labelID] = ""
	case string(held.value) == key.Name:
		labels[labelLabel] = agent.Ref(key.Name, 1) // see isNameReleased
	default:
		labels[labelLabel] = ""
	}
	_, err := m.LabelKey(ctx, key.Name, labels)
	return err
}
