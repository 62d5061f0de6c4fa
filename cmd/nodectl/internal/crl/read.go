// Package crl reads CRLs and openssl's index.txt, merges them, and writes the signed part of the next CRL.
// Entries and extensions keep their bytes. It neither makes nor checks signatures.
//
// Only nodectl can import the package.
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

// Limits of what is read and written.
const (
	MaxFile    = 64 << 20 // bytes
	MaxEntries = 500_000

	maxExtensions = 100 // of a list or an entry
	maxNumberLen  = 128 // bytes of a serial number or an object identifier
)

var (
	errDamaged = errors.New("the CRL is damaged or cut off")
	errTooLong = fmt.Errorf("a CRL can have at most %d entries and %d MiB", MaxEntries, MaxFile>>20)
)

type der = cryptobyte.String

const tag0 = asn1.Tag(0xa0) // [0], constructed

// List is a CRL, or the revocations of an index.txt.
type List struct {
	Raw, Issuer []byte // in DER; nil for an index.txt
	Entries     []Entry
	Bundled     bool     // its file has other PEM blocks too
	OtherKey    bool     // set by the caller if another version of the CA's key has signed it
	Subjects    []string // of the entries of an index.txt

	index      string // the text of an index.txt
	issued     time.Time
	number     big.Int
	base       *big.Int // of a delta CRL: the number of the list that it adds to
	extensions extensions
}

// Entry is one revocation.
type Entry struct {
	Serial     *big.Int
	revokedAt  der
	extensions extensions
}

// Read reads a CRL in DER, all CRLs of a PEM file, or an index.txt.
func Read(content []byte) (lists []*List, err error) {
	if bytes.HasPrefix(content, []byte{byte(asn1.SEQUENCE)}) && !bytes.Contains(content, []byte("\n-----BEGIN ")) {
		list, err := parse(content)
		return []*List{list}, err
	}
	file, err := textfile.Blocks(bytes.Clone(content))
	if err != nil {
		return nil, err
	}
	if len(file.Blocks) == 0 {
		list, err := parseIndex(string(file.Before))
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
		return nil, fmt.Errorf("there is no CRL in it, only %s", file.DescribeTypes())
	}
	return lists, nil
}

// parse reads a CertificateList of RFC 5280, of version 1 or 2. Only padding may follow it.
func parse(s der) (*List, error) {
	l := new(List)
	if !s.ReadASN1Element((*der)(&l.Raw), asn1.SEQUENCE) || len(bytes.Trim(s, "\x00\r\n ")) > 0 {
		return nil, errDamaged
	}
	s, ok := tobesigned.SignedPart(l.Raw)
	var body, entries, crlExts der
	if !ok || !s.ReadASN1(&body, asn1.SEQUENCE) || !body.SkipOptionalASN1(asn1.INTEGER) ||
		!body.SkipASN1(asn1.SEQUENCE) || !body.ReadASN1Element((*der)(&l.Issuer), asn1.SEQUENCE) ||
		!readTime(&body, &l.issued) || !body.SkipOptionalASN1(asn1.UTCTime) ||
		!body.SkipOptionalASN1(asn1.GeneralizedTime) || !body.ReadOptionalASN1(&entries, nil, asn1.SEQUENCE) ||
		!body.ReadOptionalASN1(&crlExts, nil, tag0) || !body.Empty() || !l.extensions.read(crlExts) {
		return nil, errDamaged
	}
	if value := l.extensions.value(oidNumber); value != nil && !readNumber(&value, &l.number) {
		return nil, errDamaged
	}
	if value := l.extensions.value(oidDelta); value != nil {
		if l.base = new(big.Int); !readNumber(&value, l.base) {
			return nil, errDamaged
		}
	}
	for !entries.Empty() {
		e := Entry{Serial: new(big.Int)}
		var tag asn1.Tag
		if !entries.ReadASN1(&body, asn1.SEQUENCE) || !readNumber(&body, e.Serial) ||
			!body.ReadAnyASN1Element(&e.revokedAt, &tag) || tag != asn1.UTCTime && tag != asn1.GeneralizedTime ||
			!e.extensions.read(body) {
			return nil, errDamaged
		}
		if l.Entries = append(l.Entries, e); len(l.Entries) > MaxEntries {
			return nil, errTooLong
		}
	}
	return l, nil
}

func readNumber(s *der, n *big.Int) bool { return s.ReadASN1Integer(n) && n.BitLen() <= 8*maxNumberLen }

func readTime(s *der, t *time.Time) bool {
	if s.PeekASN1Tag(asn1.UTCTime) {
		return s.ReadASN1UTCTime(t)
	}
	return s.ReadASN1GeneralizedTime(t)
}

type extension struct {
	oid        string // dotted
	raw, value der
}

type extensions []extension

// read takes a SEQUENCE of different extensions, or nothing.
func (all *extensions) read(s der) bool {
	var list der
	if !s.ReadOptionalASN1(&list, nil, asn1.SEQUENCE) || !s.Empty() {
		return false
	}
	for !list.Empty() {
		var body, id, value der
		var oid x509.OID
		start := list
		if !list.ReadASN1(&body, asn1.SEQUENCE) || !body.ReadASN1(&id, asn1.OBJECT_IDENTIFIER) || len(id) > maxNumberLen ||
			oid.UnmarshalBinary(id) != nil || !body.SkipOptionalASN1(asn1.BOOLEAN) ||
			!body.ReadASN1(&value, asn1.OCTET_STRING) || !body.Empty() ||
			all.value(oid.String()) != nil || len(*all) == maxExtensions {
			return false
		}
		*all = append(*all, extension{oid.String(), start[:len(start)-len(list)], value})
	}
	return true
}

// value returns nil if there is no such extension.
func (all extensions) value(oid string) der {
	for _, e := range all {
		if e.oid == oid {
			return e.value
		}
	}
	return nil
}
