package crl

import (
	"crypto/x509"
	"math/big"
	"slices"
	"time"

	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"
)

// MarshalTBS returns the to-be-signed part of the CRL, a version 2 TBSCertList. New entries get thisUpdate as their
// revocation time. The algorithm is a DER-encoded AlgorithmIdentifier.
//
// The CRL number is at least minNumber. It exceeds the highest previous number by at least the seconds since that CRL,
// so that it also exceeds the numbers of any CRLs in between that a restore has lost.
func (b *Builder) MarshalTBS(
	issuer *x509.Certificate, algorithm []byte, minNumber int64, thisUpdate, nextUpdate time.Time,
) ([]byte, error) {
	var entries []byte
	for _, e := range b.entries {
		if e.revokedAt == nil {
			e.revokedAt = encodeTime(thisUpdate)
		}
		if e.reason() != removeFromCRL { // this reason marks a temporary revocation (a hold) that was lifted
			entries = append(entries, e.Encode()...)
		}
	}
	if entries != nil {
		entries = EncodeDER(asn1.SEQUENCE, entries)
	}
	var crlExts extensions
	if len(issuer.SubjectKeyId) > 0 {
		crlExts = append(crlExts, newExtension(oidKeyID, authorityKeyID(issuer)))
	}
	next := big.NewInt(minNumber)
	if b.number.Sign() > 0 {
		step := big.NewInt(max(1, thisUpdate.Unix()-b.numberedAt.Unix()))
		next = slices.MaxFunc([]*big.Int{next, step.Add(step, &b.number)}, (*big.Int).Cmp)
	}
	crlExts = slices.Concat(crlExts, extensions{newExtension(oidNumber, encodeNumber(next))}, b.extensions)

	// Version 2 is encoded as 1.
	tbs := EncodeDER(asn1.SEQUENCE, encodeNumber(big.NewInt(1)), algorithm, issuer.RawSubject, encodeTime(thisUpdate),
		encodeTime(nextUpdate), entries, EncodeDER(tag0, crlExts.encode()))
	// The CRL must stay within the limits of Read, so that the next CRL can be built from it. PEM is over a third
	// larger than DER, so the DER may take up only 70% of MaxFile.
	if b.Count() > MaxEntries || len(tbs) > MaxFile*7/10 || len(crlExts) > maxExtensions {
		return nil, errTooLong
	}
	return tbs, nil
}

// MarshalUnsigned wraps tbs in a CRL with an empty signature, so that other programs can parse and print it.
func MarshalUnsigned(tbs, algorithm []byte) []byte {
	return EncodeDER(asn1.SEQUENCE, tbs, algorithm, EncodeDER(asn1.BIT_STRING, []byte{0}))
}

func authorityKeyID(issuer *x509.Certificate) der {
	return EncodeDER(asn1.SEQUENCE, EncodeDER(asn1.Tag(0).ContextSpecific(), issuer.SubjectKeyId))
}

// Encode returns the entry in DER.
func (e Entry) Encode() []byte {
	return EncodeDER(asn1.SEQUENCE, encodeNumber(e.Serial), e.revokedAt, e.extensions.encode())
}

// encode returns the extensions as a SEQUENCE, or nil if there are none, which omits the optional field.
func (all extensions) encode() (list der) {
	for _, e := range all {
		list = append(list, e.raw...)
	}
	if list == nil {
		return nil
	}
	return EncodeDER(asn1.SEQUENCE, list)
}

func (r Reason) extensions() extensions {
	if r == NoReason {
		return nil
	}
	return extensions{newExtension(oidReason, EncodeDER(asn1.ENUM, []byte{byte(r)}))}
}

func newExtension(oid string, value der) extension {
	return extension{oid, EncodeDER(asn1.SEQUENCE, encodeOID(oid), EncodeDER(asn1.OCTET_STRING, value)), value}
}

// EncodeDER returns a DER element with the given tag, whose content is the concatenation of parts.
func EncodeDER(tag asn1.Tag, parts ...[]byte) cryptobyte.String {
	var b cryptobyte.Builder
	b.AddASN1(tag, func(b *cryptobyte.Builder) { b.AddBytes(slices.Concat(parts...)) })
	return b.BytesOrPanic()
}

func encodeNumber(n *big.Int) der {
	var b cryptobyte.Builder
	b.AddASN1BigInt(n)
	return b.BytesOrPanic()
}

// encodeOID encodes an object identifier. It returns nil if dotted is invalid or too long.
func encodeOID(dotted string) der {
	if len(dotted) <= maxNumberLen {
		if oid, err := x509.ParseOID(dotted); err == nil {
			content, _ := oid.MarshalBinary() // it never fails
			return EncodeDER(asn1.OBJECT_IDENTIFIER, content)
		}
	}
	return nil
}

// encodeTime encodes t as RFC 5280 requires: as UTCTime from 1950 to 2049, and otherwise as GeneralizedTime.
func encodeTime(t time.Time) der {
	text := []byte(t.UTC().Format("20060102150405Z"))
	if year := t.UTC().Year(); year >= 1950 && year < 2050 {
		return EncodeDER(asn1.UTCTime, text[2:])
	}
	return EncodeDER(asn1.GeneralizedTime, text)
}
