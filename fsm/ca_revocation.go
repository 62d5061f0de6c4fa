package fsm

import (
	"iter"
	"math/big"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A CRLEntry revokes one certificate.
type CRLEntry struct {
	Serial string `cbor:"1,keyasint"` // in hexadecimal
	DER    []byte `cbor:"2,keyasint"` // the entry as a CRL lists it
	// Hold reports that the reason is certificateHold. Only such a revocation can be lifted.
	Hold bool `cbor:"3,keyasint,omitempty"`
}

func (e *CRLEntry) validate() *Error {
	if len(e.DER) == 0 || len(e.DER) > MaxRevocationBytes {
		return refuse(BadRequest, "an entry of a CRL must have 1 to %d bytes", MaxRevocationBytes)
	}
	return validateSerial(e.Serial)
}

// Revocation is the row that holds one entry of a CA's CRLs. Since command version 15.
type Revocation struct {
	Key   KeyID    `cbor:"1,keyasint"`
	N     uint64   `cbor:"2,keyasint"` // the version whose CRL first listed the entry
	Entry CRLEntry `cbor:"3,keyasint"`
}

func (*Revocation) table() Table         { return TableRevocations }
func (r *Revocation) caKey() KeyID       { return r.Key }
func (r *Revocation) primaryKey() string { return string(r.Key[:]) + r.Entry.Serial }

// Revocation returns a CA's revocation of a hexadecimal serial number, and reports whether there is one.
func (v *View) Revocation(id KeyID, serial string) (*Revocation, bool) {
	return getRow[*Revocation](v, TableRevocations, string(id[:])+serial)
}

// Revocations yields the revocations of a CA in the order of their serial numbers as text, from start on.
func (v *View) Revocations(id KeyID, start string) iter.Seq[*Revocation] {
	return scanCARows[*Revocation](v, TableRevocations, byPrimaryKey, id, start)
}

// A CRLHeader describes a CRL apart from its entries.
type CRLHeader struct {
	Number []byte `cbor:"1,keyasint"` // unsigned and big-endian
	// The validity period, in Unix milliseconds.
	ThisUpdate int64     `cbor:"2,keyasint"`
	NextUpdate int64     `cbor:"3,keyasint"`
	Extensions []byte    `cbor:"4,keyasint,omitempty"` // DER; the next CRL inherits them
	Digest     dkek.Hash `cbor:"5,keyasint"`           // the SHA-256 of the whole CRL
}

func (h *CRLHeader) number() *big.Int { return new(big.Int).SetBytes(h.Number) }

func (h *CRLHeader) validate() *Error {
	if len(h.Number) == 0 || len(h.Number) > maxCRLNumberBytes || len(h.Extensions) > MaxCRLExtensionsBytes {
		return refuse(BadRequest, "a CRL must have a number, and at most %d bytes of extensions", MaxCRLExtensionsBytes)
	}
	return expect(0 <= h.ThisUpdate && h.ThisUpdate <= h.NextUpdate, "the CRL's validity period is empty")
}

// LastCRL is the row that describes the last CRL of a key version. Since command version 15.
type LastCRL struct {
	Key    KeyID     `cbor:"1,keyasint"`
	N      uint64    `cbor:"2,keyasint"`
	Header CRLHeader `cbor:"3,keyasint"`
}

func (*LastCRL) table() Table         { return TableCRLs }
func (c *LastCRL) caKey() KeyID       { return c.Key }
func (c *LastCRL) primaryKey() string { return versionRowKey(c.Key, c.N) }

// LastCRL returns the last CRL of version n of a key, and reports whether the version has signed one.
func (v *View) LastCRL(id KeyID, n uint64) (*LastCRL, bool) {
	return getRow[*LastCRL](v, TableCRLs, versionRowKey(id, n))
}

// LastCRLs yields the last CRL of each version of a key that has signed one.
func (v *View) LastCRLs(id KeyID) iter.Seq[*LastCRL] {
	return scanCARows[*LastCRL](v, TableCRLs, byPrimaryKey, id, fromFirstRow)
}

// AllLastCRLs yields the last CRLs of all keys.
func (v *View) AllLastCRLs() iter.Seq[*LastCRL] {
	return scanRows[*LastCRL](v, TableCRLs, byPrimaryKey, fromFirstRow)
}

// NewestCRL returns the CRL of a key that has the highest number, or nil if no version has signed one.
func (v *View) NewestCRL(id KeyID) (newest *LastCRL) {
	for c := range v.LastCRLs(id) {
		if newest == nil || c.Header.number().Cmp(newest.Header.number()) > 0 {
			newest = c
		}
	}
	return newest
}

// KnowsRevocations reports whether the records include what a version of key revoked before there were any. That is
// the case if the version had no such past, or if it has since signed a CRL.
func (v *View) KnowsRevocations(key *Key, version *Version) bool {
	_, hasCRL := v.LastCRL(key.ID, version.N)
	return hasCRL || (key.Recorded && version.Imported == nil)
}

// CARevoke is the command that records a CRL, by its differences from the stored revocations. Many differences take
// several commands, all with the same Header. Since command version 15.
type CARevoke struct {
	Name    string `cbor:"1,keyasint"` // of the key
	Version uint64 `cbor:"2,keyasint"`
	// Revision must equal [CA.Revision], which the command increments. A CRL that was built before another one was
	// recorded is thus refused, because it would omit the other's revocations.
	Revision uint64     `cbor:"3,keyasint,omitempty"`
	Header   CRLHeader  `cbor:"4,keyasint"`
	Entries  []CRLEntry `cbor:"5,keyasint,omitempty"` // new and changed entries
	Released []string   `cbor:"6,keyasint,omitempty"` // the serial numbers that are no longer on hold
	// Incomplete is set in all but the last command for a CRL. Only the last stores the header.
	Incomplete bool `cbor:"7,keyasint,omitempty"`
}

// Kind implements [Body].
func (*CARevoke) Kind() Kind { return KindCARevoke }

func (b *CARevoke) apply(t *txn) (Value, *Error) {
	ca, err := t.authoriseAndAgeCA(b.Name, b.Version)
	if err != nil {
		return Value{}, err
	}
	if err := b.Header.validate(); err != nil {
		return Value{}, err
	}
	if b.Revision != ca.Revision {
		return Value{}, refuse(Conflict, "the revocations of key %s have changed since this CRL was built", b.Name)
	}
	if newest := t.NewestCRL(ca.Key); newest != nil && b.Header.number().Cmp(newest.Header.number()) <= 0 {
		return Value{}, refuse(BadRequest, "the CRL's number must exceed that of the last CRL of key %s", b.Name)
	}

	var revoked, held, released []string
	for _, entry := range b.Entries {
		if err := t.addRevocation(ca, b.Version, entry); err != nil {
			return Value{}, err
		}
		if entry.Hold {
			held = append(held, words.Serial(entry.Serial))
		} else {
			revoked = append(revoked, words.Serial(entry.Serial))
		}
	}
	for _, serial := range b.Released {
		existing, ok := t.Revocation(ca.Key, serial)
		if !ok || !existing.Entry.Hold {
			return Value{}, refuse(NotAllowed, "serial number %.64s is not on hold", words.Serial(serial))
		}
		t.removeRow(existing)
		ca.NumRevoked--
		released = append(released, words.Serial(serial))
	}
	if ca.NumRevoked > MaxRevocations && len(b.Entries) > 0 {
		return Value{}, refuse(TooMany, "a CRL can have at most %d entries", MaxRevocations)
	}
	ca.Revision++
	t.putRow(ca)

	target, number := versionName(b.Name, b.Version), newAttrs("crl_number", b.Header.number().String())
	t.auditSerials("certificate revoke", target, number, revoked)
	t.auditSerials("certificate hold", target, number, held)
	t.auditSerials("certificate release", target, number, released)
	if !b.Incomplete {
		t.putRow(&LastCRL{Key: ca.Key, N: b.Version, Header: b.Header})
		t.audit("crl issue", target, "" /* detail */, number.with("expires", formatUnixMilli(b.Header.NextUpdate)))
	}
	return Value{}, nil
}

// auditSerials adds one audit record for all the given serial numbers, unless there are none.
func (t *txn) auditSerials(action, target string, attrs auditAttrs, serials []string) {
	if len(serials) == 0 {
		return
	}
	detail := serials[0]
	if len(serials) > 1 {
		detail += " and " + formatInt(len(serials)-1) + " more"
	}
	t.audit(action, target, detail, attrs, newAttrs("serial_number", serials...))
}

// addRevocation stores an entry of a CRL of version n, and counts it in ca if its serial number is new.
func (t *txn) addRevocation(ca *CA, n uint64, entry CRLEntry) *Error {
	if err := entry.validate(); err != nil {
		return err
	}
	existing, ok := t.Revocation(ca.Key, entry.Serial)
	switch {
	case !ok:
		ca.NumRevoked++
	case entry.Hold && !existing.Entry.Hold:
		return refuse(NotAllowed, "serial number %.64s is permanently revoked", words.Serial(entry.Serial))
	default:
		n = existing.N
	}
	t.putRow(&Revocation{Key: ca.Key, N: n, Entry: entry})
	return nil
}
