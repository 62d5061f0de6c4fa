// Package crl builds a CA's next certificate revocation list (CRL) from its previous CRLs or from OpenSSL's index.txt.
//
// Parse each file with [Read], combine the lists with [Merge], add revocations with [Builder.Revoke], and encode the
// result with [Builder.MarshalTBS]. Entries and extensions that are carried over retain their original encoding.
// The package neither creates nor verifies the signature of a CRL. A cluster stores the parts of a CRL that
// [ParseComplete] accepts, and [NewStored] turns them into a list again.
package crl

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"time"

	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// These limits bound the lists that are read and written.
const (
	MaxFile    = 64 << 20 // bytes
	MaxEntries = 500_000

	maxExtensions = 100 // per list or entry
	maxNumberLen  = 128 // bytes in a serial number, CRL number or object identifier
)

var (
	errDamaged = errors.New("the CRL is damaged or truncated")
	errTooLong = fmt.Errorf("a CRL can have at most %d entries and %d MiB", MaxEntries, MaxFile>>20)
)

type der = cryptobyte.String

const tag0 = asn1.Tag(0xa0) // the context-specific, constructed tag [0]

// List is a CRL, or the revocations of an index.txt.
type List struct {
	Raw, Issuer []byte // in DER; nil for an index.txt
	Entries     []Entry
	Bundled     bool     // whether the CRL's file also contains other PEM blocks
	OtherKey    bool     // set by the caller if another version of the CA's key signed the CRL
	Subjects    []string // for an index.txt, the certificate subject of each entry

	ThisUpdate, NextUpdate time.Time // zero if absent
	Number                 big.Int   // 0 if absent

	index      string   // the text of an index.txt
	base       *big.Int // the number of the CRL that a delta CRL extends; nil for other lists
	extensions extensions
}

// Entry is one revocation.
type Entry struct {
	Serial     *big.Int
	revokedAt  der // nil for an entry that Builder.Revoke added
	extensions extensions
	otherKey   bool // as List.OtherKey, for a stored entry
}

// Read parses a DER-encoded CRL, all the CRLs in a PEM file, or an index.txt. It detects the format from content.
func Read(content []byte) (lists []*List, err error) {
	// DER starts with the SEQUENCE tag, 0x30. That is also the character "0", with which the text before a PEM block
	// may start, so the content counts as DER only if it has no BEGIN line.
	if bytes.HasPrefix(content, []byte{byte(asn1.SEQUENCE)}) && !bytes.Contains(content, []byte("\n-----BEGIN ")) {
		list, err := parse(content)
		return []*List{list}, err
	}
	file, err := textfile.Blocks(bytes.Clone(content))
	if err != nil {
		return nil, err
	}
	if len(file.Blocks) == 0 {
		list, err := parseIndex(string(file.Before)) // without PEM blocks, Before is the whole text
		return []*List{list}, err
	}
	for _, block := range file.Blocks {
		if block.Type == "X509 CRL" || block.Type == "CRL" {
			list, err := parse(block.Bytes)
			if err != nil {
				return nil, err
			}
			list.Bundled = len(file.Blocks) > 1
			lists = append(lists, list)
		}
	}
	if lists == nil {
		return nil, fmt.Errorf("the file contains no CRL, only %s", file.DescribeTypes())
	}
	return lists, nil
}

// parse parses a version 1 or 2 CertificateList (RFC 5280). Only NUL bytes, spaces and line endings may follow it.
func parse(s der) (*List, error) {
	l := new(List)
	if !s.ReadASN1Element((*der)(&l.Raw), asn1.SEQUENCE) || len(bytes.Trim(s, "\x00\r\n ")) > 0 {
		return nil, errDamaged
	}

	// Read the fields of the TBSCertList.
	var tbs, body, entries, crlExts der
	tbs, ok := tobesigned.SignedPart(l.Raw)
	if !ok || !tbs.ReadASN1(&body, asn1.SEQUENCE) ||
		!body.SkipOptionalASN1(asn1.INTEGER) || // version
		!body.SkipASN1(asn1.SEQUENCE) || // signature algorithm
		!body.ReadASN1Element((*der)(&l.Issuer), asn1.SEQUENCE) || // issuer
		!readTime(&body, &l.ThisUpdate) ||
		!readOptionalTime(&body, &l.NextUpdate) ||
		!body.ReadOptionalASN1(&entries, nil, asn1.SEQUENCE) || // revokedCertificates
		!body.ReadOptionalASN1(&crlExts, nil, tag0) || // crlExtensions
		!body.Empty() || !l.extensions.read(crlExts) {
		return nil, errDamaged
	}
	if value := l.extensions.value(oidNumber); value != nil && !readNumber(&value, &l.Number) {
		return nil, errDamaged
	}
	if value := l.extensions.value(oidDelta); value != nil {
		if l.base = new(big.Int); !readNumber(&value, l.base) {
			return nil, errDamaged
		}
	}

	for !entries.Empty() {
		if err := l.readEntry(&entries); err != nil {
			return nil, err
		}
	}
	return l, nil
}

// readEntry appends the next entry in s, which consists of a serial number, a revocation time and optional extensions.
func (l *List) readEntry(s *der) error {
	e := Entry{Serial: new(big.Int)}
	var body der
	var tag asn1.Tag
	if !s.ReadASN1(&body, asn1.SEQUENCE) || !readNumber(&body, e.Serial) ||
		!body.ReadAnyASN1Element(&e.revokedAt, &tag) || (tag != asn1.UTCTime && tag != asn1.GeneralizedTime) ||
		!e.extensions.read(body) {
		return errDamaged
	}
	if l.Entries = append(l.Entries, e); len(l.Entries) > MaxEntries {
		return errTooLong
	}
	return nil
}

func readNumber(s *der, n *big.Int) bool { return s.ReadASN1Integer(n) && n.BitLen() <= 8*maxNumberLen }

func readTime(s *der, t *time.Time) bool {
	if s.PeekASN1Tag(asn1.UTCTime) {
		return s.ReadASN1UTCTime(t)
	}
	return s.ReadASN1GeneralizedTime(t)
}

// readOptionalTime skips a time if s begins with one, and stores it in t unless it is malformed.
func readOptionalTime(s *der, t *time.Time) bool {
	ahead := *s
	readTime(&ahead, t)
	return s.SkipOptionalASN1(asn1.UTCTime) && s.SkipOptionalASN1(asn1.GeneralizedTime)
}

type extension struct {
	oid        string // in dotted notation
	raw, value der    // the whole encoded Extension, and the content of its extnValue
}

type extensions []extension

// read appends the extensions in s, which must be empty or a SEQUENCE without duplicates. It reports success.
func (all *extensions) read(s der) bool {
	var list der
	if !s.ReadOptionalASN1(&list, nil, asn1.SEQUENCE) || !s.Empty() {
		return false
	}
	for !list.Empty() {
		var body, id, value der
		var oid x509.OID
		start := list
		// An extension consists of an OID, an optional critical flag and a value.
		if !list.ReadASN1(&body, asn1.SEQUENCE) || !body.ReadASN1(&id, asn1.OBJECT_IDENTIFIER) ||
			len(id) > maxNumberLen || oid.UnmarshalBinary(id) != nil || !body.SkipOptionalASN1(asn1.BOOLEAN) ||
			!body.ReadASN1(&value, asn1.OCTET_STRING) || !body.Empty() {
			return false
		}
		if isDuplicate := all.value(oid.String()) != nil; isDuplicate || len(*all) == maxExtensions {
			return false
		}
		*all = append(*all, extension{oid: oid.String(), raw: start[:len(start)-len(list)], value: value})
	}
	return true
}

// value returns the value of the extension with the given OID, or nil if there is none.
func (all extensions) value(oid string) der {
	for _, e := range all {
		if e.oid == oid {
			return e.value
		}
	}
	return nil
}
