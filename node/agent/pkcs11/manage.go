package pkcs11

// This file lets programs delete a key, or change its CKA_ID or CKA_LABEL.

import (
	"bytes"
	"context"
	"encoding/hex"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// manager is the part of an [agent.Manager] that a token uses.
type manager interface {
	DeleteKey(ctx context.Context, name string) (api.Key, error)
	LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error)
}

// changeKey calls change to modify o's key in the cluster, and then invalidates the token's cached
// object lists, even if change failed. It returns an error if the custodian is not a manager.
func (a *application) changeKey(x *exchange, o *object, change func(manager) (api.Key, error)) error {
	m, ok := a.config.Custodian.(manager)
	if !ok {
		return refuse(ckrActionProhibited, "this token changes and deletes no keys: use nodectl key")
	}
	x.markForReport(o.ref)
	defer a.token.invalidateCache()
	_, err := change(m)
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
		return refuse(ckrActionProhibited, "this token is set to keep keys: delete %s with nodectl key delete", o.ref)
	}
	return a.changeKey(x, o, func(m manager) (api.Key, error) { return m.DeleteKey(x, o.ref) })
}

// rename implements C_SetAttributeValue, which can change only the CKA_ID and CKA_LABEL of a key's
// first version. The change applies to both halves of the pair and to their certificate.
func (a *application) rename(x *exchange, o *object, wanted template) error {
	labels := map[string]string{}
	for _, w := range wanted {
		current, _ := o.value(w.kind)
		switch {
		case bytes.Equal(current, w.value): // unchanged
		case o.ref == "" || (w.kind != ckaID && w.kind != ckaLabel):
			return refuse(ckrAttributeReadOnly,
				"attribute %#x: programs can change only CKA_ID and CKA_LABEL of a key", uint32(w.kind))
		case w.kind == ckaID && string(w.value) == o.labels.original() && !a.hasPlaceholderID(o):
			// Java sets the ID to the alias whenever it stores a certificate. Ignore that change,
			// because other programs still use the existing ID.
		case !strings.HasSuffix(o.ref, "@1") || len(w.value) == 0:
			return refuse(ckrAttributeReadOnly,
				"%s: only version 1 can get another ID or label, and no empty one", o.ref)
		case w.kind == ckaID:
			labels[labelID] = hex.EncodeToString(w.value)
		default:
			labels[labelLabel] = string(w.value)
		}
	}
	if len(labels) == 0 {
		return nil
	}

	if labels[labelLabel] == "" { // only the ID changes
		if err := a.checkNoCertificate(x, o); err != nil {
			return err
		}
	}
	id, _ := hex.DecodeString(labels[labelID])
	if err := validateIDAndLabel(id, []byte(labels[labelLabel])); err != nil {
		return err
	}
	return a.changeKey(x, o, func(m manager) (api.Key, error) {
		key, err := a.config.Custodian.Key(x, o.labels.name)
		if err != nil {
			return key, err
		}
		// The ID must be unique, but the label may be shared with other keys.
		if err := a.token.claimIDAndLabel(x, key.Name, labels, false); err != nil {
			return key, err
		}
		merged := map[string]string{}
		maps.Copy(merged, key.Labels)
		maps.Copy(merged, labels)
		if key, err = m.LabelKey(x, key.Name, merged); err == nil {
			a.token.registerKey(key)
		}
		return key, err
	})
}

// checkNoCertificate returns an error if key has a certificate, in which case its ID must not
// change unless its label does too. Otherwise keytool -changealias would destroy the key: it sets
// the ID, fails to find the certificate under the old ID, and deletes whatever has the old label.
func (a *application) checkNoCertificate(x *exchange, key *object) error {
	list, err := a.token.listUncached(x)
	id, _ := key.value(ckaID)
	if err == nil && slices.ContainsFunc(list.objects, func(o *object) bool {
		otherID, _ := o.value(ckaID)
		return o.certificate != nil && bytes.Equal(otherID, id)
	}) {
		return refuse(ckrAttributeReadOnly,
			"%s has a certificate, and gets another ID only with another label: to change Java's alias, "+
				"set the label %s with nodectl key labels", key.ref, labelLabel)
	}
	return err
}

// hasPlaceholderID reports whether a key was generated without an ID or label, and still has the default ID NAME@1.
func (a *application) hasPlaceholderID(o *object) bool {
	id, _ := o.value(ckaID)
	return isRandomName(o.labels.name) && string(id) == agent.Ref(o.labels.name, 1)
}

// adoptCertificateLabel copies the label of a new certificate, which is Java's alias, to its key.
// This applies only to version 1 of a key that has a random name and no chosen label yet.
func (a *application) adoptCertificateLabel(x *exchange, key *object, certificate template) error {
	label, _ := certificate.value(ckaLabel)
	if len(label) == 0 || key.labels.chosen != "" ||
		!isRandomName(key.labels.name) || !strings.HasSuffix(key.ref, "@1") {
		return nil
	}
	return a.rename(x, key, template{{ckaLabel, label}})
}
