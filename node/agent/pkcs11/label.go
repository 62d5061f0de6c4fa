package pkcs11

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// labels are the values of CKA_LABEL by which a search finds the objects of a version. A rotation gives
// the key's label to the new version, and programs search for the old one with the label that they have
// read, as libp11 does in each forked process. So that label still finds the old version, if the search
// also says which version it means.
type labels struct {
	name   string // of the key; it means the newest version
	chosen string // by the program that made the key; only version 1 has it, and keeps it
	ref    string // NAME@VERSION
	newest bool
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

// isNameReleased reports whether a key's name has become the label of another key. Its versions have NAME@VERSION instead.
func isNameReleased(key api.Key) bool { return key.Labels[labelLabel] == agent.Ref(key.Name, 1) }

// original returns the CKA_LABEL that the version's keys had when they were new.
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

func selectsVersion(wanted template) bool {
	return slices.ContainsFunc(wanted, func(a attribute) bool { return slices.Contains(versionAttributes, a.kind) })
}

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

// duplicateWithKeyName returns a second object for the private key of an older version. It is for libp11
// 0.4.12, which does not search for what a URI says: it lists all private keys, and takes the
// last whose ID and label fit. So for a label alone it still takes the newest version, which comes later.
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

// recordSearch lets the application read the label by which it has last found an object, because programs
// compare what they have found with what they searched for. It also records for checkPair whether the search
// selected a version.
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
