package crl

import (
	"errors"
	"time"
)

// ParseComplete parses a DER-encoded CRL whose entries a cluster can store: it has a positive number and an expiry
// time, is no delta CRL, and lists only revocations of its own issuer.
func ParseComplete(content []byte) (*List, error) {
	l, err := parse(content)
	if err != nil {
		return nil, err
	}
	if l.Number.Sign() <= 0 || l.NextUpdate.IsZero() || l.base != nil {
		return nil, errors.New("it must have a number and a nextUpdate, and must not be a delta CRL")
	}
	for _, e := range l.Entries {
		if e.reason() == removeFromCRL || e.extensions.value(oidEntryIssuer) != nil {
			return nil, errors.New("an entry has the reason removeFromCRL, or specifies its own issuer")
		}
	}
	return l, nil
}

// Extensions returns the CRL's extensions in DER, or nil if it has none.
func (l *List) Extensions() []byte { return l.extensions.encode() }

// IsHold reports whether the revocation is temporary.
func (e Entry) IsHold() bool { return e.reason() == certificateHold }

// NewStored returns a list without entries that continues a CRL of which a cluster has stored the given parts. The
// number is unsigned and big-endian, and extensions is the result of [List.Extensions]. Like an index.txt, the list has
// no Raw encoding.
func NewStored(number []byte, thisUpdate time.Time, extensions []byte) (*List, error) {
	l := &List{ThisUpdate: thisUpdate}
	l.Number.SetBytes(number)
	if !l.extensions.read(extensions) {
		return nil, errDamaged
	}
	return l, nil
}

// AddStored adds an entry that [Entry.Encode] has encoded. otherKey is as for [List.OtherKey].
func (l *List) AddStored(encoded []byte, otherKey bool) error {
	s := der(encoded)
	if err := l.readEntry(&s); err != nil {
		return err
	}
	l.Entries[len(l.Entries)-1].otherKey = otherKey
	return nil
}
