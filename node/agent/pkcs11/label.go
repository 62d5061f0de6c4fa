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
	name      string // of the key; it means the newest version
	chosen    string // by the program that made the key; only version 1 has it, and keeps it
	ofVersion string // NAME@VERSION
	newest    bool
}

func labelsOf(key api.Key, version uint32) *labels {
	l := &labels{name: key.Name, ofVersion: agent.Ref(key.Name, version), newest: version == key.Newest}
	if version == 1 {
		l.chosen = key.Labels[labelLabel]
	}
	if gaveUpName(key) {
		l.chosen, l.newest = l.ofVersion, false
	}
	return l
}

// gaveUpName reports whether a key's name has become the label of another key. Its versions have NAME@VERSION instead.
func gaveUpName(key api.Key) bool { return key.Labels[labelLabel] == agent.Ref(key.Name, 1) }

// first returns the CKA_LABEL that the version's keys had when they were new.
func (l *labels) first() string { return cmp.Or(l.chosen, l.name) }

// shown returns the CKA_LABEL of the version's keys.
func (l *labels) shown() string {
	if l.newest {
		return l.first()
	}
	return cmp.Or(l.chosen, l.ofVersion)
}

// ofOneVersion are the attributes whose values differ between the versions of a key, or their certificates.
var ofOneVersion = []attributeType{ckaID, ckaModulus, ckaECPoint, ckaPublicKeyInfo, ckaValue, ckaSerialNumber}

func selectsVersion(wanted template) bool {
	return slices.ContainsFunc(wanted, func(a attribute) bool { return slices.Contains(ofOneVersion, a.kind) })
}

func (l *labels) match(label string, wanted template) bool {
	return label == l.ofVersion || label == l.shown() || label == l.name && (l.newest || selectsVersion(wanted))
}

// labelled returns a copy of an object with another CKA_LABEL.
func (o *object) labelled(label []byte) *object {
	other := *o
	other.template = slices.Clone(o.template)
	for i, a := range other.template {
		if a.kind == ckaLabel {
			other.template[i].value = bytes.Clone(label)
		}
	}
	return &other
}

// underFormerLabel returns a second object for the private key of an older version. It is for libp11
// 0.4.12, which does not search for what a URI says: it lists all private keys, and takes the
// last whose ID and label fit. So for a label alone it still takes the newest version, which comes later.
func (o *object) underFormerLabel() *object {
	second := o.labelled([]byte(o.labels.name))
	second.identity, second.second = "second "+o.identity, true
	return second
}

// underDefaultIdentity is like underFormerLabel, but the object also has the ID NAME@VERSION.
func (o *object) underDefaultIdentity() *object {
	second := o.underFormerLabel()
	second.identity = "default " + o.identity
	id := slices.IndexFunc(second.template, func(a attribute) bool { return a.kind == ckaID })
	second.template[id].value = []byte(o.ref)
	return second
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
