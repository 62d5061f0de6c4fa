package tobesigned

import (
	"fmt"
	"math/big"
	"slices"
	"time"

	"golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file describes X.509 structures to the approvers of a signature. Each read function consumes DER and returns
// whether it was well formed, so a chain of calls lists the fields in the order of the RFC. Fields become lines of a
// report, and warn marks the lines that need attention.

// These are values of the version fields, which count from 0.
const requestV1, crlV2, certificateV3 = 0, 1, 2

// readCertificate reads the signed part of an X.509 certificate (TBSCertificate in RFC 5280).
func readCertificate(r *report, message []byte) bool {
	s, ok := parseSingle(message, asn1.SEQUENCE)
	var version int
	var serial big.Int
	var issuer, subject string
	var validity der
	var from, until time.Time
	var details report // less important lines, which are shown last
	if !ok || !readVersion(&s, &version) || !readNumber(&s, &serial) || !details.readAlgorithm(&s) ||
		!readName(&s, &issuer) || !s.ReadASN1(&validity, asn1.SEQUENCE) ||
		!readTime(&validity, &from) || !readTime(&validity, &until) ||
		!validity.Empty() || !readName(&s, &subject) {
		return false
	}

	r.add("subject", subject)
	r.add("issuer", issuer)
	r.add("valid", formatPeriod(from, until))
	if !r.readKey(&s) {
		return false
	}

	// The optional fields follow: the two unique IDs have the tags [1] and [2], and the extensions have [3].
	for i, whose := range []string{"issuer's", "subject's"} {
		var id der
		if tag := asn1.Tag(i + 1).ContextSpecific(); s.PeekASN1Tag(tag) && s.ReadASN1(&id, tag) {
			details.warn(whose+" unique ID", fmt.Sprintf("#%x", []byte(id)))
		}
	}
	if !s.Empty() {
		list, ok := parseSingle(s, contextTag(3))
		if !ok || version != certificateV3 || !r.readExtensions(list, certificateExtensions) {
			return false
		}
	}

	phrase := r.placeCALine(version == certificateV3)
	r.title = phrase + " for " + subject
	r.add("serial number", fmt.Sprintf("%#x", &serial))
	r.lines = append(r.lines, details.lines...)
	return true
}

// readVersion reads the optional version field of a certificate.
func readVersion(s *der, version *int) bool {
	if !s.PeekASN1Tag(contextTag(0)) {
		return true
	}
	var content der
	return s.ReadASN1(&content, contextTag(0)) && content.ReadASN1Integer(version) && content.Empty() &&
		*version >= 0 && *version <= certificateV3
}

// placeCALine moves or inserts the line that states whether the certificate belongs to a CA, so that it is the second
// line. It returns a matching phrase for the title, such as "a CA certificate".
func (r *report) placeCALine(version3 bool) string {
	// The extensions are already in r.lines. Basic constraints have labelCA, and are a warning for a CA.
	// Key usage has labelUsage, and is a warning if it permits signing certificates.
	signsCertificates := slices.ContainsFunc(r.lines, func(l Line) bool { return l.Label == labelUsage && l.Warning })
	line, phrase := Line{Label: labelCA, Text: "no: it has no basic constraints"}, "a certificate"
	if i := slices.IndexFunc(r.lines, func(l Line) bool { return l.Label == labelCA }); i >= 0 {
		line = r.lines[i]
		if line.Warning {
			phrase = "a CA certificate"
		}
		r.lines = slices.Delete(r.lines, i, i+1)
	} else if !version3 || signsCertificates {
		line.Text = "PERHAPS: it has no basic constraints, but some programs treat it as a CA because of its old " +
			"version or its key usage"
		line.Warning = true
		phrase = "a possible CA certificate"
	}
	r.lines = slices.Insert(r.lines, 1, line)
	return phrase
}

func formatPeriod(from, until time.Time) string {
	const day = 24 * 60 * 60
	text := "from " + formatTime(from) + " until " + formatTime(until)
	if seconds := until.Unix() - from.Unix(); seconds >= 2*day {
		return text + " (" + words.Count(seconds/day, "day") + ")"
	} else if seconds > 0 {
		return text + " (" + words.Duration(until.Sub(from)) + ")"
	}
	return text
}

// readCRL reads the signed part of a certificate revocation list (TBSCertList in RFC 5280).
func readCRL(r *report, message []byte) bool {
	s, ok := parseSingle(message, asn1.SEQUENCE)
	var version int // a v1 CRL omits the field
	var issuer string
	var issued, next time.Time
	var details report // less important lines, which are shown last
	if !ok || (s.PeekASN1Tag(asn1.INTEGER) && (!s.ReadASN1Integer(&version) || version != crlV2)) ||
		!details.readAlgorithm(&s) || !readName(&s, &issuer) || !readTime(&s, &issued) {
		return false
	}

	r.add("issuer", issuer)
	if !s.PeekASN1Tag(asn1.UTCTime) && !s.PeekASN1Tag(asn1.GeneralizedTime) {
		r.warn("valid", "from "+formatTime(issued)+", WITHOUT AN END")
	} else if readTime(&s, &next) {
		r.add("valid", formatPeriod(issued, next))
	} else {
		return false
	}

	var entries der
	if !s.ReadOptionalASN1(&entries, nil, asn1.SEQUENCE) {
		return false
	}
	var revocations []revocation
	for !entries.Empty() {
		if !details.readRevoked(&entries, &revocations) {
			return false
		}
	}
	count := len(revocations)
	if count > maxLinesPerLabel {
		// The list will be truncated, so put the latest revocations first. For equal dates, later entries come first.
		slices.Reverse(revocations)
		slices.SortStableFunc(revocations, func(a, b revocation) int { return b.since.Compare(a.since) })
		details.add("entries", fmt.Sprintf("%d, of which the %d most recent are listed below", count, maxLinesPerLabel))
	}
	for _, entry := range revocations {
		details.add("revoked", entry.text)
	}

	if !s.Empty() {
		if list, ok := parseSingle(s, contextTag(0)); !ok || !r.readExtensions(list, crlExtensions) {
			return false
		}
	}
	r.title = fmt.Sprintf("a CRL with %s, of %s", words.Count(count, "entry", "entries"), issuer)
	r.lines = append(r.lines, details.lines...)
	return true
}

// A revocation is the description of one CRL entry.
type revocation struct {
	since time.Time
	text  string
}

// readRevoked reads one CRL entry and appends it to revocations. It adds any warnings about the entry to r.
func (r *report) readRevoked(entries *der, revocations *[]revocation) bool {
	var entry der
	var serial big.Int
	var since time.Time
	var extensions report
	if !entries.ReadASN1(&entry, asn1.SEQUENCE) || !readNumber(&entry, &serial) || !readTime(&entry, &since) ||
		(!entry.Empty() && !extensions.readExtensions(entry, entryExtensions)) {
		return false
	}
	text := fmt.Sprintf("serial number %#x since %s", &serial, formatTime(since))
	for _, line := range extensions.lines {
		if line.Warning { // use a separate line, which is shown even if the entry is omitted
			r.warn("entry's "+line.Label, fmt.Sprintf("of %#x: %s", &serial, line.Text))
		} else {
			text += ", " + line.Text
		}
	}
	*revocations = append(*revocations, revocation{since, text})
	return true
}

// readRequest reads the signed part of a PKCS #10 certificate request (CertificationRequestInfo in RFC 2986).
func readRequest(r *report, message []byte) bool {
	s, ok := parseSingle(message, asn1.SEQUENCE)
	var version int
	var subject string
	if !ok || !s.ReadASN1Integer(&version) || version != requestV1 || !readName(&s, &subject) {
		return false
	}
	r.title = "a certificate request for " + subject
	r.add("subject", subject)
	if !r.readKey(&s) {
		return false
	}

	attributes, ok := parseSingle(s, contextTag(0))
	return ok && (attributes.Empty() || readEach(attributes, func(attributes *der) bool {
		var attribute der
		var oid string
		if !attributes.ReadASN1(&attribute, asn1.SEQUENCE) || !readOID(&attribute, &oid) {
			return false
		}
		const extensionRequest = "1.2.840.113549.1.9.14"
		values, ok := parseSingle(attribute, asn1.SET)
		if oid == extensionRequest {
			return ok && r.readExtensions(values, certificateExtensions)
		}
		r.warn("attribute", fmt.Sprintf("%s NOT UNDERSTOOD: #%x", oid, []byte(values)))
		return ok
	}))
}

// SignedPart returns the bytes that the signature of a DER-encoded certificate, CRL or certificate request covers.
// It checks only the outer structure: the signed part, the algorithm and the signature.
func SignedPart(whole []byte) (part []byte, ok bool) {
	s, ok := parseSingle(whole, asn1.SEQUENCE)
	var signed der
	ok = ok && s.ReadASN1Element(&signed, asn1.SEQUENCE) &&
		s.SkipASN1(asn1.SEQUENCE) && s.SkipASN1(asn1.BIT_STRING) && s.Empty()
	return signed, ok
}
