package pkcs11

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// versionLabels holds the CKA_LABEL values by which a search finds the objects of one key version.
//
// By default, a key's newest version has the label NAME, and older versions have NAME@VERSION. A rotation
// therefore moves the label NAME. However, programs still search for the old version by the label that
// they read earlier, as OpenSSL's engine libp11 does in each forked process. NAME therefore continues to
// match the old version if the search also identifies that version, for example by its ID.
//
// There are two exceptions to the default. A program may choose the label of version 1. And a key that
// is pending deletion may release its name, so that another key can use NAME as its label.
type versionLabels struct {
	keyName  string
	override string // if set, replaces the default label: a program's choice, or ref if the name is released
	ref      string // NAME@VERSION
	ownsName bool   // NAME alone selects this version: it is the newest, and the name is not released
}

// labelsOf returns the labels of one version of key. key.Labels is a different kind of label: it holds the key's
// metadata in the cluster, in which the entry storedCKALabel records the CKA_LABEL that a program has chosen.
func labelsOf(key api.Key, version uint32) *versionLabels {
	l := &versionLabels{keyName: key.Name, ref: custodian.Ref(key.Name, version), ownsName: version == key.Newest}
	if version == 1 {
		l.override = key.Labels[storedCKALabel]
	}
	if isNameReleased(key) {
		l.override, l.ownsName = l.ref, false
	}
	return l
}

// isNameReleased reports whether a key has released its name, in which case all its versions have the
// label NAME@VERSION. releaseAttribute marks such a key by storing NAME@1 as its CKA_LABEL.
func isNameReleased(key api.Key) bool {
	return key.Labels[storedCKALabel] == custodian.Ref(key.Name, 1)
}

// original returns the CKA_LABEL that the version would have if the key had not been rotated since.
func (l *versionLabels) original() string { return cmp.Or(l.override, l.keyName) }

// current returns the CKA_LABEL that the version's key objects have now.
func (l *versionLabels) current() string {
	if l.ownsName {
		return l.original()
	}
	return cmp.Or(l.override, l.ref)
}

// versionAttributes are the attributes whose values differ between the versions of a key, or their certificates.
var versionAttributes = []attributeType{ckaID, ckaModulus, ckaECPoint, ckaPublicKeyInfo, ckaValue, ckaSerialNumber}

// selectsVersion reports whether a search includes an attribute that identifies one version.
func selectsVersion(wanted template) bool {
	return slices.ContainsFunc(wanted, func(a attribute) bool { return slices.Contains(versionAttributes, a.kind) })
}

// match reports whether a search for label finds this version. wanted holds all attributes of that search.
// NAME@VERSION and the current label always match. NAME also matches if the version owns the name, or if the
// search identifies a version by another attribute.
func (l *versionLabels) match(label string, wanted template) bool {
	nameApplies := label == l.keyName && (l.ownsName || selectsVersion(wanted))
	return nameApplies || label == l.ref || label == l.current()
}

// withLabel returns a copy of an object with another CKA_LABEL.
func (o *object) withLabel(label []byte) *object {
	other := *o
	other.template = slices.Clone(o.template)
	for i, a := range other.template {
		if a.kind == ckaLabel {
			other.template[i].value = bytes.Clone(label)
		}
	}
	return &other
}

// duplicateWithKeyName returns a duplicate of a private key whose label is the key's name.
//
// It lets libp11 0.4.12 find an older version. Instead of searching for the attributes in a URI,
// libp11 lists all private keys and uses the last one whose ID and label match. A URI with only a
// label therefore still selects the newest version, which is listed later.
func (o *object) duplicateWithKeyName() *object {
	dup := o.withLabel([]byte(o.labels.keyName))
	dup.identity, dup.duplicate = "second "+o.identity, true // a distinct identity yields a distinct handle
	return dup
}

// duplicateWithDefaultID is like duplicateWithKeyName, but the object also has the ID NAME@VERSION.
// It is for a key that was imported with another ID or label, but which programs refer to by its name.
func (o *object) duplicateWithDefaultID() *object {
	dup := o.duplicateWithKeyName()
	dup.identity = "default " + o.identity
	id := slices.IndexFunc(dup.template, func(a attribute) bool { return a.kind == ckaID })
	dup.template[id].value = []byte(o.ref)
	return dup
}

// recordSearch records the label by which the application (the connected program) found each handle in found.
// The object then shows that label to the application, because programs compare a result with what they
// searched for.
//
// It also exempts the handles from checkPair if the search identified one version. checkPair protects a program
// that selects by label alone: if the key is rotated between two searches, that program gets the certificate
// of one version and the private key of another.
func (a *application) recordSearch(found []uint64, wanted template) {
	label, byLabel := wanted.value(ckaLabel)
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.foundByLabel == nil {
		a.foundByLabel = map[uint64][]byte{}
	}
	for _, handle := range found {
		if selectsVersion(wanted) {
			a.pairCheckExempt[handle] = true
		}
		if byLabel {
			a.foundByLabel[handle] = bytes.Clone(label)
		} else {
			delete(a.foundByLabel, handle)
		}
	}
}
