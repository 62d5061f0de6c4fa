package pkcs11

// This file lets programs delete a key, or change its CKA_ID or CKA_LABEL. The cluster stores both
// attributes in the key's cluster labels (the metadata in api.Key.Labels), and they apply only to version 1.
//
// The special cases are for Java and its keytool. Java generates a key without an ID or label, so the key
// receives a random name. Java then assigns an alias (the name of a key store entry), which it writes as
// the key's ID and as the certificate's label.
//
// In the methods below, the application is one program's connection, and the exchange x is its call in
// progress, which also serves as the context. An object's ref is the NAME@VERSION of its key.

import (
	"bytes"
	"encoding/hex"
	"maps"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// changeKey calls change to modify o's key in the cluster, and then invalidates the token's cached
// object lists, even if change failed.
func (a *application) changeKey(x *exchange, o *object, change func() (api.Key, error)) error {
	x.markForReport(o.ref)
	defer a.token.invalidateCache()
	_, err := change()
	return mapClusterError(err, changeReturnValues)
}

// deleteKey schedules the deletion of o's key version, with the cluster's default waiting period.
// For a public key it succeeds without effect: programs destroy both halves of a pair in either
// order, and the public key exists as long as the private key does.
func (a *application) deleteKey(x *exchange, o *object) error {
	if o.class() == ckoPublicKey {
		return nil
	}
	if a.config.KeepKeys {
		return refuse(ckrActionProhibited, "this token is configured not to delete keys: %s",
			hints.For(cause.KeysKept, o.ref))
	}
	return a.changeKey(x, o, func() (api.Key, error) { return a.config.Custodian.DeleteKey(x, o.ref) })
}

// rename implements C_SetAttributeValue, which can change only the CKA_ID and CKA_LABEL of a key's
// first version. The change applies to both halves of the pair and to their certificate.
func (a *application) rename(x *exchange, o *object, wanted template) error {
	isClusterKey := o.ref != ""    // not a certificate or a derived secret
	changes := map[string]string{} // the cluster labels to set
	for _, attr := range wanted {
		current, _ := o.value(attr.kind)
		switch {
		case bytes.Equal(current, attr.value): // unchanged
		case !isClusterKey || (attr.kind != ckaID && attr.kind != ckaLabel):
			return refuse(ckrAttributeReadOnly,
				"attribute %#x is read-only: only a key's CKA_ID and CKA_LABEL can be changed", uint32(attr.kind))
		case attr.kind == ckaID && string(attr.value) == o.labels.original() && !a.hasPlaceholderID(o):
			// Whenever Java stores a certificate, it sets the ID to the alias, which is the label that the
			// key had before any rotation. Ignore that change, because other programs still use the existing
			// ID. A placeholder ID is the exception: no program chose it, so the alias may replace it.
		case !o.isFirstVersion() || len(attr.value) == 0:
			return refuse(ckrAttributeReadOnly,
				"cannot change the ID or label of %s: only version 1 can be changed, "+
					"and the new value must not be empty", o.ref)
		case attr.kind == ckaID:
			changes[storedCKAID] = hex.EncodeToString(attr.value)
		default:
			changes[storedCKALabel] = string(attr.value)
		}
	}
	if len(changes) == 0 {
		return nil
	}
	return a.storeIDAndLabel(x, o, changes)
}

func (o *object) isFirstVersion() bool { return strings.HasSuffix(o.ref, "@1") }

// storeIDAndLabel validates the new ID and label in changes, and merges them into the cluster labels of o's key.
func (a *application) storeIDAndLabel(x *exchange, o *object, changes map[string]string) error {
	if changes[storedCKALabel] == "" { // only the ID changes
		if err := a.checkNoCertificate(x, o); err != nil {
			return err
		}
	}
	id, _ := hex.DecodeString(changes[storedCKAID])
	if err := validateIDAndLabel(id, []byte(changes[storedCKALabel])); err != nil {
		return err
	}
	return a.changeKey(x, o, func() (api.Key, error) {
		key, err := a.config.Custodian.Key(x, o.labels.keyName)
		if err != nil {
			return key, err
		}
		const uniqueLabel = false // the ID must be unique, but the label may be shared with other keys
		if err := a.token.claimIDAndLabel(x, key.Name, changes, uniqueLabel); err != nil {
			return key, err
		}
		merged := map[string]string{}
		maps.Copy(merged, key.Labels)
		maps.Copy(merged, changes)
		if key, err = a.config.Custodian.LabelKey(x, key.Name, merged); err != nil {
			return key, err
		}
		a.token.registerKey(key) // existing handles now show the new attributes
		return key, nil
	})
}

// checkNoCertificate returns an error if key has a certificate. It is called when a program changes
// the ID without the label.
//
// The check protects the key from keytool -changealias, which begins with such a change. If the change
// succeeds, keytool fails to find the certificate under the old ID, and then deletes whatever has the
// old label, including the key.
func (a *application) checkNoCertificate(x *exchange, key *object) error {
	list, err := a.token.listUncached(x)
	if err != nil {
		return err
	}
	id, _ := key.value(ckaID)
	for _, o := range list.objects {
		if otherID, _ := o.value(ckaID); o.certificate != nil && bytes.Equal(otherID, id) {
			return refuse(ckrAttributeReadOnly,
				"%s has a certificate, so its ID can be changed only together with its label: %s", key.ref,
				hints.For(cause.AliasReadOnly, storedCKALabel))
		}
	}
	return nil
}

// hasPlaceholderID reports whether a key was generated without an ID or label, and still has the default ID NAME@1.
func (a *application) hasPlaceholderID(o *object) bool {
	id, _ := o.value(ckaID)
	return isRandomName(o.labels.keyName) && string(id) == custodian.Ref(o.labels.keyName, 1)
}

// adoptCertificateLabel copies the label of a new certificate, which is Java's alias, to its key.
// This applies only to version 1 of a key that has a random name and no chosen label yet.
func (a *application) adoptCertificateLabel(x *exchange, key *object, certificate template) error {
	label, _ := certificate.value(ckaLabel)
	needsLabel := key.labels.override == "" && isRandomName(key.labels.keyName) && key.isFirstVersion()
	if len(label) == 0 || !needsLabel {
		return nil
	}
	return a.rename(x, key, template{{ckaLabel, label}})
}
