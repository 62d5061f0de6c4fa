package pkcs11

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// labels holds the CKA_LABEL values by which a search finds the objects of one key version.
//
// A rotation moves the label NAME to the new version. However, programs still search for the old
// version by the label that they read earlier, as libp11 does in each forked process. NAME therefore
// continues to match the old version if the search also identifies that version, for example by its ID.
type labels struct {
	name   string // the key's name; on its own, it selects the newest version
	chosen string // the label that a program set on version 1, or ref if the name is released; survives rotation
	ref    string // NAME@VERSION
	newest bool   // this is the newest version, and the name is not released
}

func labelsOf(key api.Key, version uint32) *labels {
	l := &labels{name: key.Name, ref: agent.Ref(key.Name, version), newest: version == key.Newest}
	if version == 1 {
		l.chosen = key.Labels[labelLabel]
	}
	if isNameReleased(key) {
		l.chosen, l.newest = l.ref, false
	}
	return l
}

// isNameReleased reports whether a key's name was released, after the key's deletion was scheduled,
// for use as another key's label. All versions of such a key have the label NAME@VERSION.
func isNameReleased(key api.Key) bool { return key.Labels[labelLabel] == agent.Ref(key.Name, 1) }

// original returns the CKA_LABEL that the version would have if the key had not been rotated since.
func (l *labels) original() string { return cmp.Or(l.chosen, l.name) }

// current returns the CKA_LABEL of the version's keys.
func (l *labels) current() string {
	if l.newest {
		return l.original()
	}
	return cmp.Or(l.chosen, l.ref)
}

// versionAttributes are the attributes whose values differ between the versions of a key, or their certificates.
var versionAttributes = []attributeType{ckaID, ckaModulus, ckaECPoint, ckaPublicKeyInfo, ckaValue, ckaSerialNumber}

// selectsVersion reports whether a search includes an attribute that identifies one version.
func selectsVersion(wanted template) bool {
	return slices.ContainsFunc(wanted, func(a attribute) bool { return slices.Contains(versionAttributes, a.kind) })
}

// match reports whether label, which is the CKA_LABEL in the search wanted, matches this version.
func (l *labels) match(label string, wanted template) bool {
	return label == l.ref || label == l.current() || label == l.name && (l.newest || selectsVersion(wanted))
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
	dup := o.withLabel([]byte(o.labels.name))
	dup.identity, dup.duplicate = "second "+o.identity, true
	return dup
}

// duplicateWithDefaultID is like duplicateWithKeyName, but the object also has the ID NAME@VERSION.
func (o *object) duplicateWithDefaultID() *object {
	dup := o.duplicateWithKeyName()
	dup.identity = "default " + o.identity
	id := slices.IndexFunc(dup.template, func(a attribute) bool { return a.kind == ckaID })
	dup.template[id].value = []byte(o.ref)
	return dup
}

// recordSearch records the label by which the application found each object. The object then shows
// that label to the application, because programs compare a result with what they searched for.
// recordSearch also exempts the objects from checkPair if the search selected a version.
func (a *application) recordSearch(found []uint64, wanted template) {
	label, byLabel := wanted.value(ckaLabel)
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.foundAs == nil {
		a.foundAs = map[uint64][]byte{}
	}
	for _, handle := range found {
		if selectsVersion(wanted) {
			a.pairExempt[handle] = true
		}
		if byLabel {
			a.foundAs[handle] = bytes.Clone(label)
		} else {
			delete(a.foundAs, handle)
		}
	}
}
