package crl

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"time"

	"golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/internal/pki/certs"
)

// Object identifiers of CRL and entry extensions, with their names in X.509.
const (
	oidNumber      = "2.5.29.20" // cRLNumber
	oidReason      = "2.5.29.21" // reasonCode
	oidInstruction = "2.5.29.23" // holdInstructionCode
	oidInvalidity  = "2.5.29.24" // invalidityDate
	oidDelta       = "2.5.29.27" // deltaCRLIndicator
	oidScope       = "2.5.29.28" // issuingDistributionPoint
	oidEntryIssuer = "2.5.29.29" // certificateIssuer
	oidKeyID       = "2.5.29.35" // authorityKeyIdentifier
)

var (
	// staleExtensions maps each extension that is not copied to the next CRL to the explanation in its warning.
	staleExtensions = map[string]string{
		oidKeyID:               "the authority key ID is taken from the CA's certificate",
		"2.5.29.46":            "it points to delta CRLs, which nodectl does not issue",
		"1.3.6.1.4.1.311.21.4": "it is the time at which Windows would have published the next CRL",
	}
	// keySpecificExtensions would be wrong after a key rollover. They are the authority information access, which
	// holds the URL of the CA's certificate, and Microsoft's CA version.
	keySpecificExtensions = []string{"1.3.6.1.5.5.7.1.1", "1.3.6.1.4.1.311.21.1"}
)

// Builder accumulates the entries and extensions of the next CRL. Use [Merge] to create one.
//
// As in RFC 5280, a hold is a temporary revocation, which an entry with the reason removeFromCRL releases. A complete
// CRL lists all revocations, and a delta CRL only the changes since a base CRL. After a key rollover, some of the
// merged lists may have been signed by another version of the CA's key, which List.OtherKey indicates.
type Builder struct {
	Warnings []string // messages for the user, mostly about omitted or changed entries and extensions

	entries    []Entry        // includes released holds, which MarshalTBS omits
	bySerial   map[string]int // maps a hexadecimal serial number to its index in entries
	number     big.Int        // the highest CRL number among the merged lists
	numberedAt time.Time      // the thisUpdate of the list with that number
	extensions extensions
}

// Merge combines the previous lists of a CA. Where they differ, the newer list takes precedence, with the exceptions
// described at Builder.add. A list is either a CRL or an index.txt, the database of OpenSSL's ca command. An index.txt
// has no issue time, so it is treated as the oldest.
//
// Merge rejects a delta CRL without a sufficiently recent complete CRL, an entry that specifies its own issuer, and
// complete CRLs whose issuing distribution points differ.
func Merge(issuer *x509.Certificate, lists []*List) (*Builder, error) {
	lists = slices.SortedStableFunc(slices.Values(lists), func(a, b *List) int {
		return cmp.Or(a.ThisUpdate.Compare(b.ThisUpdate), a.Number.Cmp(&b.Number))
	})
	// Only a CRL has a raw encoding, and only a delta CRL has a base.
	complete := slices.DeleteFunc(slices.Clone(lists), func(l *List) bool { return l.Raw == nil || l.base != nil })
	b := &Builder{bySerial: map[string]int{}}
	holds := map[string]int{} // the number of hold entries for each serial number

	// Merge the entries, from the oldest list to the newest.
	for _, l := range lists {
		if l.base != nil && !slices.ContainsFunc(complete, func(c *List) bool { return c.Number.Cmp(l.base) >= 0 }) {
			return nil, fmt.Errorf("a delta CRL lists only the changes since CRL number %v: "+
				"also pass that complete CRL or a later one", l.base)
		}
		if l.Number.Cmp(&b.number) > 0 {
			b.number.Set(&l.Number)
			b.numberedAt = l.ThisUpdate
		}
		for _, e := range l.Entries {
			if e.extensions.value(oidEntryIssuer) != nil {
				return nil, fmt.Errorf("indirect CRLs are not supported: entry %#x specifies its own issuer", e.Serial)
			}
			// A link certificate, in which one version of the key certifies another, may reuse the root's serial.
			if (l.OtherKey || e.otherKey) && isRootSerial(issuer, e.Serial) {
				b.warn("omitting serial %#x of another key version: it would revoke this root certificate", e.Serial)
				continue
			}
			if e.reason() == certificateHold {
				holds[e.Serial.Text(16)]++
			}
			b.add(e)
		}
	}

	// Merge the CRL extensions. The issuing distribution point defines the scope, on which the CRLs must agree.
	for _, l := range complete {
		if !bytes.Equal(l.extensions.value(oidScope), complete[0].extensions.value(oidScope)) {
			return nil, errors.New("the CRLs cover different certificates: their issuing distribution points differ")
		}
	}
	for _, l := range slices.Backward(lists) {
		b.carryExtensions(l, issuer)
	}
	if b.HasScope() {
		b.warn("the new CRL inherits an issuing distribution point, so it applies only to certificates that " +
			"match it; revoke any others in a separate CRL")
	}

	// Warn about holds that were released, or that some of the lists omit.
	for _, e := range b.entries {
		if e.reason() == removeFromCRL {
			b.warn("omitting serial %#x from the new CRL: its reason is removeFromCRL, so it is no longer on hold",
				e.Serial)
		} else if e.reason() == certificateHold && holds[e.Serial.Text(16)] < len(lists) {
			b.warn("serial %#x is on hold in only some of the previous CRLs, and stays on hold; "+
				"to release it, use the reason removeFromCRL", e.Serial)
		}
	}
	return b, nil
}

func (b *Builder) warn(format string, args ...any) {
	b.Warnings = append(b.Warnings, fmt.Sprintf(format, args...))
}

// carryExtensions copies the CRL extensions of l that still apply, and warns about those that are lost. The first
// value of an extension is retained, so the caller must pass the lists from newest to oldest.
func (b *Builder) carryExtensions(l *List, issuer *x509.Certificate) {
	for _, e := range l.extensions {
		kept := b.extensions.value(e.oid)
		isDuplicate := kept != nil && bytes.Equal(kept, e.value)
		isExpectedKeyID := e.oid == oidKeyID && (l.OtherKey || bytes.Equal(e.value, authorityKeyID(issuer)))
		var why string
		switch {
		case isDuplicate, isExpectedKeyID, e.oid == oidNumber:
			continue // nothing is lost: the extension is already present, or MarshalTBS generates it
		case l.base != nil:
			why = "it belongs to a delta CRL"
		case l.OtherKey && slices.Contains(keySpecificExtensions, e.oid):
			why = "it describes another version of the key"
		case kept != nil:
			why = "a newer CRL has a different value"
		case staleExtensions[e.oid] != "":
			why = staleExtensions[e.oid]
		default:
			b.extensions = append(b.extensions, e)
			continue
		}
		b.warn("omitting extension %s of a previous CRL: %s", e.oid, why)
	}
}

// add inserts e, or replaces the older entry with the same serial number. A permanent revocation is replaced only by
// another permanent one that has extensions, so that it neither becomes a hold nor loses all its details.
func (b *Builder) add(e Entry) {
	stored := b.find(e.Serial)
	if stored == nil {
		b.bySerial[e.Serial.Text(16)] = len(b.entries)
		b.entries = append(b.entries, e)
	} else if !bytes.Equal(stored.Encode(), e.Encode()) {
		discarded := e
		if !stored.reason().isPermanent() || (e.reason().isPermanent() && e.extensions != nil) {
			discarded = *stored
			*stored = e
		}
		b.warn("the previous CRLs differ on serial %#x: keeping the entry dated %s and omitting the one dated %s",
			e.Serial, stored, &discarded)
	}
}

func (b *Builder) find(serial *big.Int) *Entry {
	if i, listed := b.bySerial[serial.Text(16)]; listed {
		return &b.entries[i]
	}
	return nil
}

// Lists reports whether the next CRL has an entry for serial.
func (b *Builder) Lists(serial *big.Int) bool {
	e := b.find(serial)
	return e != nil && e.reason() != removeFromCRL
}

// Revoke adds an entry for serial or, if reason is removeFromCRL, releases its hold. An existing entry retains its
// revocation time and gets the new reason. NoReason leaves a permanent revocation unchanged, and makes a hold
// permanent. It is an error to put a permanently revoked certificate on hold, or to release it.
func (b *Builder) Revoke(serial *big.Int, reason Reason) error {
	if reason == unspecified {
		reason = NoReason // RFC 5280 recommends omitting that code
	}
	switch old := b.find(serial); {
	case old == nil && reason == removeFromCRL:
		b.warn("serial %#x is not on hold, so removeFromCRL has no effect; check the serial number", serial)
	case old == nil:
		b.add(Entry{Serial: serial, extensions: reason.extensions()})
	case old.reason() == reason, old.reason().isPermanent() && reason == NoReason:
		// The entry needs no change.
	case old.reason().isPermanent() && !reason.isPermanent():
		return fmt.Errorf("serial %#x is permanently revoked, so it cannot be put on hold or released", serial)
	case reason == removeFromCRL:
		b.warn("releasing the hold on serial %#x, listed since %s", serial, old)
		old.extensions = reason.extensions()
	default:
		b.warn("replacing the revocation reason of serial %#x, listed since %s", serial, old)
		old.extensions = append(reason.extensions(), slices.DeleteFunc(slices.Clone(old.extensions),
			func(e extension) bool { return e.oid == oidReason || e.oid == oidInstruction })...)
	}
	return nil
}

// isRootSerial reports whether issuer is a root certificate and has the given serial number.
func isRootSerial(issuer *x509.Certificate, serial *big.Int) bool {
	return issuer.SerialNumber.Cmp(serial) == 0 && certs.IsIssuerOf(issuer, issuer)
}

// RevokesRoot reports whether issuer is a root certificate that the next CRL would revoke.
func (b *Builder) RevokesRoot(issuer *x509.Certificate) bool {
	return b.Lists(issuer.SerialNumber) && isRootSerial(issuer, issuer.SerialNumber)
}

// Count returns the number of entries in the next CRL, which excludes released holds.
func (b *Builder) Count() (count int) {
	for _, e := range b.entries {
		if e.reason() != removeFromCRL {
			count++
		}
	}
	return count
}

// HasScope reports whether the CRL has an issuing distribution point, which can exclude certificates.
func (b *Builder) HasScope() bool { return b.extensions.value(oidScope) != nil }

// Covers reports whether c is within the scope of the CRL. The result is true unless the issuing distribution point
// excludes c's kind (CA or end entity), or lists only URLs that are not among c's CRL distribution points.
func (b *Builder) Covers(c *x509.Certificate) bool {
	// These are the tags of onlyContainsUserCerts, onlyContainsCACerts, and a GeneralName that is a URI.
	const onlyUsers, onlyCAs, uri = 0x81, 0x82, 0x86
	var scope, point, names, field der
	var tag asn1.Tag
	value := b.extensions.value(oidScope)
	if !value.ReadASN1(&scope, asn1.SEQUENCE) || !scope.ReadOptionalASN1(&point, nil, tag0) {
		return true
	}
	for scope.ReadAnyASN1(&field, &tag) {
		excludesKind := (tag == onlyUsers && c.IsCA) || (tag == onlyCAs && !c.IsCA)
		if excludesKind && string(field) != "\x00" { // the field is a BOOLEAN, and zero is FALSE
			return false
		}
	}

	// Only the URIs in a fullName ([0]) are compared. Any other form of name is assumed to match.
	covered := !point.ReadASN1(&names, tag0)
	for names.ReadAnyASN1(&field, &tag) {
		covered = covered || tag != uri || slices.Contains(c.CRLDistributionPoints, string(field))
	}
	return covered
}

func (r Reason) isPermanent() bool { return r != certificateHold && r != removeFromCRL }

// reason returns the entry's reason code, or NoReason if the code is absent, malformed or out of range.
func (e Entry) reason() Reason {
	var code int
	if value := e.extensions.value(oidReason); !value.ReadASN1Enum(&code) || code < 0 || code >= len(reasonNames) {
		return NoReason
	}
	return Reason(code)
}

// String returns the revocation time and the reason, if there is one.
func (e Entry) String() string {
	// A time that cannot be parsed is quoted, without the two bytes of its DER tag and length.
	text := fmt.Sprintf("%.20q", []byte(e.revokedAt[min(2, len(e.revokedAt)):]))
	if revokedAt := new(time.Time); readTime(&e.revokedAt, revokedAt) {
		text = revokedAt.UTC().Format(time.RFC3339)
	}
	if reason := e.reason(); reason != NoReason {
		text += " (" + reasonNames[reason] + ")"
	}
	return text
}
