package pkcs11

// This file has the changes of keys that exist: another ID or label, and their deletion.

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

// changeKey changes the key of an object in the cluster.
func (a *application) changeKey(x *exchange, o *object, change func(manager) (api.Key, error)) error {
	m, ok := a.config.Custodian.(manager)
	if !ok {
		return refuse(ckrActionProhibited, "this token changes and deletes no keys: use nodectl key")
	}
	x.markForReport(o.ref)
	defer a.token.changed()
	_, err := change(m)
	return mapClusterError(err, whenChanging)
}

// deleteKey deletes the version of a private or secret key, with the cluster's usual wait. Programs destroy both
// halves of a pair, in any order. So for a public key it does nothing: that is there as long as the private one.
func (a *application) deleteKey(x *exchange, o *object) error {
	if o.class() == ckoPublicKey {
		return nil
	}
	if a.config.KeepKeys {
		return refuse(ckrActionProhibited, "this token is set to keep keys: delete %s with nodectl key delete", o.ref)
	}
	return a.changeKey(x, o, func(m manager) (api.Key, error) { return m.DeleteKey(x, o.ref) })
}

// rename gives a key's first version another CKA_ID or CKA_LABEL, in both halves and in its certificate.
func (a *application) rename(x *exchange, o *object, wanted template) error {
	labels := map[string]string{}
	for _, w := range wanted {
		current, _ := o.value(w.kind)
		switch {
		case bytes.Equal(current, w.value):
		case o.ref == "" || w.kind != ckaID && w.kind != ckaLabel:
			return refuse(ckrAttributeReadOnly, "attribute %#x: programs can change only CKA_ID and CKA_LABEL of a key", uint32(w.kind))
		case w.kind == ckaID && string(w.value) == o.labels.original() && !a.hasPlaceholderID(o):
			// Java sets the ID to the alias with each new certificate. Other programs go on using the ID that there is.
		case !strings.HasSuffix(o.ref, "@1") || len(w.value) == 0:
			return refuse(ckrAttributeReadOnly, "%s: only version 1 can get another ID or label, and no empty one", o.ref)
		case w.kind == ckaID:
			labels[labelID] = hex.EncodeToString(w.value)
		default:
			labels[labelLabel] = string(w.value)
		}
	}
	if len(labels) == 0 {
		return nil
	}
	if labels[labelLabel] == "" {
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
		if err := a.token.claim(x, key.Name, labels, false); err != nil {
			return key, err
		}
		merged := map[string]string{}
		maps.Copy(merged, key.Labels)
		maps.Copy(merged, labels)
		if key, err = m.LabelKey(x, key.Name, merged); err == nil {
			a.token.update(key)
		}
		return key, err
	})
}

// checkNoCertificate refuses another ID alone for a key that has a certificate. keytool -changealias sets it, does not
// find the certificate under the former ID, and then deletes what has the former label: the key itself.
func (a *application) checkNoCertificate(x *exchange, key *object) error {
	list, err := a.token.listNow(x)
	id, _ := key.value(ckaID)
	if err == nil && slices.ContainsFunc(list.objects, func(o *object) bool {
		otherID, _ := o.value(ckaID)
		return o.certificate != nil && bytes.Equal(otherID, id)
	}) {
		return refuse(ckrAttributeReadOnly, "%s has a certificate, and gets another ID only with another label: to change Java's alias, "+
			"set the label %s with nodectl key labels", key.ref, labelLabel)
	}
	return err
}

// hasPlaceholderID reports whether a key was made without an ID and a label, and has no ID yet.
func (a *application) hasPlaceholderID(o *object) bool {
	id, _ := o.value(ckaID)
	return isRandomName(o.labels.name) && string(id) == agent.Ref(o.labels.name, 1)
}

// adoptCertificateLabel gives a key that was made without a label that of its first certificate, which is Java's alias.
func (a *application) adoptCertificateLabel(x *exchange, key *object, certificate template) error {
	label, _ := certificate.value(ckaLabel)
	if len(label) == 0 || key.labels.chosen != "" || !isRandomName(key.labels.name) || !strings.HasSuffix(key.ref, "@1") {
		return nil
	}
	return a.rename(x, key, template{{ckaLabel, label}})
}
