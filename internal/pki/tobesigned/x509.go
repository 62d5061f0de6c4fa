package tobesigned

import (
	"fmt"
	"math/big"
	"slices"
	"time"

	"golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// readCertificate reads a TBSCertificate of RFC 5280.
func readCertificate(r *report, message []byte) bool {
	s, ok := only(message, asn1.SEQUENCE)
	var version int
	var serial big.Int
	var issuer, subject string
	var validity der
	var from, until time.Time
	var rest report // the lines that come after the most important ones
	if !ok || !readVersion(&s, &version) || !readNumber(&s, &serial) || !rest.readAlgorithm(&s) ||
		!readName(&s, &issuer) || !s.ReadASN1(&validity, asn1.SEQUENCE) || !readTime(&validity, &from) || !readTime(&validity, &until) ||
		!validity.Empty() || !readName(&s, &subject) {
		return false
	}
	r.add("subject", subject)
	r.add("issuer", issuer)
	r.add("valid", period(from, until))
	if !r.readKey(&s) {
		return false
	}
	for i, whose := range []string{"issuer's", "subject's"} {
		var id der
		if tag := asn1.Tag(i + 1).ContextSpecific(); s.PeekASN1Tag(tag) && s.ReadASN1(&id, tag) {
			rest.warn(whose+" unique ID", fmt.Sprintf("#%x", []byte(id)))
		}
	}
	if !s.Empty() {
		if list, ok := only(s, tagged(3)); !ok || version != 2 || !r.readExtensions(list, certificateExtensions) {
			return false
		}
	}
	r.title = r.settleCA(version == 2) + " for " + subject
	r.add("serial number", fmt.Sprintf("%#x", &serial))
	r.lines = append(r.lines, rest.lines...)
	return true
}

// readVersion reads the version of a certificate, which counts from 0.
func readVersion(s *der, version *int) bool {
	var content der
	return !s.PeekASN1Tag(tagged(0)) ||
		s.ReadASN1(&content, tagged(0)) && content.ReadASN1Integer(version) && content.Empty() && *version >= 0 && *version <= 2
}

// settleCA makes sure that the second line says whether a certificate is a CA's, and returns the same as a phrase.
func (r *report) settleCA(version3 bool) string {
	line, phrase := Line{Label: labelCA, Text: "no: it has no basic constraints"}, "a certificate"
	if i := slices.IndexFunc(r.lines, func(l Line) bool { return l.Label == labelCA }); i >= 0 {
		if line = r.lines[i]; line.Warning {
			phrase = "a CA certificate"
		}
		r.lines = slices.Delete(r.lines, i, i+1)
	} else if !version3 || slices.ContainsFunc(r.lines, func(l Line) bool { return l.Label == labelUsage && l.Warning }) {
		line.Text, line.Warning = "PERHAPS: it has no basic constraints, and some programs take it for a CA by its old version or its key usage", true
		phrase = "a possible CA certificate"
	}
	r.lines = slices.Insert(r.lines, 1, line)
	return phrase
}

func period(from, until time.Time) string {
	const day = 24 * 60 * 60
	text := "from " + when(from) + " until " + when(until)
	if seconds := until.Unix() - from.Unix(); seconds >= 2*day {
		return text + " (" + words.Count(seconds/day, "day") + ")"
	} else if seconds > 0 {
		return text + " (" + words.Duration(until.Sub(from)) + ")"
	}
	return text
}

// readCRL reads a TBSCertList of RFC 5280.
func readCRL(r *report, message []byte) bool {
	s, ok := only(message, asn1.SEQUENCE)
	var version int
	var issuer string
	var issued, next time.Time
	var rest report
	if !ok || s.PeekASN1Tag(asn1.INTEGER) && (!s.ReadASN1Integer(&version) || version != 1) ||
		!rest.readAlgorithm(&s) || !readName(&s, &issuer) || !readTime(&s, &issued) {
		return false
	}
	r.add("issuer", issuer)
	if !s.PeekASN1Tag(asn1.UTCTime) && !s.PeekASN1Tag(asn1.GeneralizedTime) {
		r.warn("valid", "from "+when(issued)+", WITHOUT AN END")
	} else if readTime(&s, &next) {
		r.add("valid", period(issued, next))
	} else {
		return false
	}
	var entries der
	if !s.ReadOptionalASN1(&entries, nil, asn1.SEQUENCE) {
		return false
	}
	var all []revocation
	for !entries.Empty() {
		if !rest.readRevoked(&entries, &all) {
			return false
		}
	}
	count := len(all)
	if count > maxSameLabel {
		slices.Reverse(all)
		slices.SortStableFunc(all, func(a, b revocation) int { return b.since.Compare(a.since) })
		rest.add("entries", fmt.Sprintf("%d, of which the %d with the latest dates follow", count, maxSameLabel))
	}
	for _, entry := range all {
		rest.add("revoked", entry.text)
	}
	if !s.Empty() {
		if list, ok := only(s, tagged(0)); !ok || !r.readExtensions(list, crlExtensions) {
			return false
		}
	}
	r.title = fmt.Sprintf("a CRL with %s, of %s", words.Count(count, "entry", "entries"), issuer)
	r.lines = append(r.lines, rest.lines...)
	return true
}

// revocation is an entry of a CRL in words.
type revocation struct {
	since time.Time
	text  string
}

// readRevoked reads one entry of a CRL, and appends it to all.
func (r *report) readRevoked(entries *der, all *[]revocation) bool {
	var entry der
	var serial big.Int
	var since time.Time
	var own report
	if !entries.ReadASN1(&entry, asn1.SEQUENCE) || !readNumber(&entry, &serial) || !readTime(&entry, &since) ||
		!entry.Empty() && !own.readExtensions(entry, entryExtensions) {
		return false
	}
	text := fmt.Sprintf("serial number %#x since %s", &serial, when(since))
	for _, line := range own.lines {
		if line.Warning { // a line of its own, which is shown even if the entry is not
			r.warn("entry's "+line.Label, fmt.Sprintf("of %#x: %s", &serial, line.Text))
		} else {
			text += ", " + line.Text
		}
	}
	*all = append(*all, revocation{since, text})
	return true
}

// readRequest reads a CertificationRequestInfo of RFC 2986.
func readRequest(r *report, message []byte) bool {
	s, ok := only(message, asn1.SEQUENCE)
	var version int
	var subject string
	if !ok || !s.ReadASN1Integer(&version) || version != 0 || !readName(&s, &subject) {
		return false
	}
	r.title = "a certificate request for " + subject
	r.add("subject", subject)
	if !r.readKey(&s) {
		return false
	}
	attributes, ok := only(s, tagged(0))
	return ok && (attributes.Empty() || each(attributes, func(attributes *der) bool {
		var attribute der
		var oid string
		if !attributes.ReadASN1(&attribute, asn1.SEQUENCE) || !readOID(&attribute, &oid) {
			return false
		}
		const extensionRequest = "1.2.840.113549.1.9.14"
		values, ok := only(attribute, asn1.SET)
		if oid == extensionRequest {
			return ok && r.readExtensions(values, certificateExtensions)
		}
		r.warn("attribute", fmt.Sprintf("%s NOT UNDERSTOOD: #%x", oid, []byte(values)))
		return ok
	}))
}

// SignedPart returns what the signature of a whole certificate, CRL or certificate request in DER is made over.
func SignedPart(whole []byte) (part []byte, ok bool) {
	s, ok := only(whole, asn1.SEQUENCE)
	var signed der
	ok = ok && s.ReadASN1Element(&signed, asn1.SEQUENCE) && s.SkipASN1(asn1.SEQUENCE) && s.SkipASN1(asn1.BIT_STRING) && s.Empty()
	return signed, ok
}
