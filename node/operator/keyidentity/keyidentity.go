// Package keyidentity explains why a key that was brought into a cluster did not retain its PKCS #11 ID or label. Its
// API may change in any release.
//
// Applications find a key by these two PKCS #11 attributes, so the cluster preserves them when a key is imported, or
// adopted from a device. It stores both in the key's Labels, a map of names to values that is not to be confused with
// the PKCS #11 label. An attribute is not stored if it is invalid, or if another key already has it. That other key is
// called the attribute's owner.
//
// Start with [Warnings].
package keyidentity

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// A Lister returns a page of a cluster's keys.
type Lister func(context.Context, api.KeyListQuery) (api.Keys, error)

// FindOwner returns the name of a key that has the attribute and for which ignore returns false, or "" if there is
// none. A key's name also counts as its PKCS #11 label. Destroyed versions are ignored. All queries use an index.
func FindOwner(ctx context.Context, list Lister, a keylabel.Attribute, ignore func(api.Key) bool) (string, error) {
	var queries []api.KeyListQuery
	if a.Key == keylabel.PKCS11Label {
		// One result is enough, because an exact match sorts before all other names with the same prefix.
		queries = append(queries, api.KeyListQuery{Prefix: a.Value, Limit: 1})
	}
	for _, value := range a.LookupValues() { // a hexadecimal ID may be stored in lower or upper case
		queries = append(queries, api.KeyListQuery{Label: a.Key + "=" + value})
	}
	for _, query := range queries {
		byName := query.Label == ""
		// A name refers to any version of a key, whereas a stored attribute refers to version 1.
		owns := func(v api.KeyVersion) bool { return !v.Gone() && (byName || v.Number == 1) }
		for morePages := true; morePages; {
			page, err := list(ctx, query)
			if err != nil {
				return "", err
			}
			for _, key := range page.Keys {
				matches := !byName || key.Name == a.Value
				if matches && slices.ContainsFunc(key.Versions, owns) && !ignore(key) {
					return key.Name, nil
				}
			}
			morePages = page.Next != "" && !byName
			query.After = page.Next
		}
	}
	return "", nil
}

// Warnings returns a warning for each of the wanted attributes that version 1 of a new key is missing. It also warns
// if the key's name is another key's PKCS #11 label. If a query fails, the corresponding warning is less specific
// or, in the case of the name, omitted.
func Warnings(ctx context.Context, list Lister, key api.Key, wanted []keylabel.Attribute) (warnings []string) {
	isSelf := func(other api.Key) bool { return other.Name == key.Name }
	for _, attribute := range wanted {
		if key.Labels[attribute.Key] != "" {
			continue
		}
		reason := cmp.Or(attribute.RejectionReason(), hints.For(cause.LabelNotSet, attribute.Key))
		if owner, _ := FindOwner(ctx, list, attribute, isSelf); owner != "" {
			reason = "it is already used by key " + owner
		}
		warnings = append(warnings, fmt.Sprintf("key %s was not assigned the %v: %s", key.Name, attribute, reason))
	}

	// The key's name also serves as its PKCS #11 label, and may conflict with the label of another key. Storing the
	// label NAME@1 on the new key avoids that conflict.
	nameLabel := keylabel.Attribute{Key: keylabel.PKCS11Label, Value: key.Name}
	conflictAvoided := key.Labels[keylabel.PKCS11Label] == key.Name+"@1"
	owner, _ := FindOwner(ctx, list, nameLabel, isSelf)
	switch {
	case owner == "":
		return warnings
	case conflictAvoided:
		return append(warnings, fmt.Sprintf("the %v is already used by key %s, so key %s has only the label %[3]s@1",
			nameLabel, owner, key.Name))
	}
	return append(warnings, fmt.Sprintf("the %v now matches both key %s and key %s: %s",
		nameLabel, owner, key.Name, hints.For(cause.LabelAmbiguous, keylabel.PKCS11Label, owner)))
}
