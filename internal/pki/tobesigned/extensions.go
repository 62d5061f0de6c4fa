package tobesigned

import (
	"cmp"
	stdasn1 "encoding/asn1"
	"fmt"
	"math/big"
	"strings"
	"time"

	"golang.org/x/crypto/cryptobyte/asn1"
)

// This file describes X.509 extensions (RFC 5280) to the approvers of a signature. Each read function consumes DER,
// adds labelled lines to a report, and returns whether the input was well formed. A line is a warning if the field
// grants unusual privileges or is not understood.

// A warning with one of these labels means that the certificate may issue others. placeCALine relies on this.
const (
	labelCA    = "CA"
	labelUsage = "key usage"
)

const (
	oidBasicConstraints = "2.5.29.19"
	oidKeyUsage         = "2.5.29.15"
)

// extensionReaders maps the OID of each supported X.509 extension to a function that describes its value. The function
// returns true only if it has described the entire value. If it returns false, the lines that it added are discarded.
type extensionReaders map[string]func(*report, der) bool

var (
	certificateExtensions = extensionReaders{
		oidBasicConstraints: readBasicConstraints, oidKeyUsage: readKeyUsage, "2.5.29.37": readExtKeyUsage,
		"2.5.29.17": altNamesReader("name"),
		"2.5.29.18": altNamesReader("issuer's name"), "2.5.29.30": readNameConstraints,
		"2.5.29.14": readSubjectKeyID, "2.5.29.35": readAuthorityKeyID,
		"2.5.29.31": readDistributionPoints, "1.3.6.1.5.5.7.1.1": readAuthorityInfoAccess, "2.5.29.32": readPolicies,
	}
	crlExtensions = extensionReaders{
		"2.5.29.35": readAuthorityKeyID, "2.5.29.18": altNamesReader("issuer's name"), "2.5.29.20": readCRLNumber,
	}
	entryExtensions = extensionReaders{"2.5.29.21": readRevocationReason, "2.5.29.24": readInvalidityDate}
)

// readExtensions reads a SEQUENCE of extensions. It rejects a duplicate, because programs disagree about which copy
// applies.
func (r *report) readExtensions(s der, supported extensionReaders) bool {
	list, ok := parseSingle(s, asn1.SEQUENCE)
	seen := map[string]bool{}
	return ok && (list.Empty() || readEach(list, func(list *der) bool {
		var extension, value der
		var oid string
		var critical bool
		// An extension consists of an OID, an optional critical flag and a value.
		if !list.ReadASN1(&extension, asn1.SEQUENCE) || !readOID(&extension, &oid) || seen[oid] ||
			(extension.PeekASN1Tag(asn1.BOOLEAN) && !extension.ReadASN1Boolean(&critical)) ||
			!extension.ReadASN1(&value, asn1.OCTET_STRING) || !extension.Empty() {
			return false
		}
		seen[oid] = true
		return r.addExtension(oid, critical, value, supported)
	}))
}

// addExtension describes one extension, or adds a warning if it is not understood. It returns false for basic
// constraints or key usage that are not understood, because they determine whether a certificate belongs to a CA.
func (r *report) addExtension(oid string, critical bool, value der, supported extensionReaders) bool {
	var parsed report
	if read := supported[oid]; read == nil || !read(&parsed, value) {
		if oid == oidBasicConstraints || oid == oidKeyUsage {
			return false
		}
		parsed.lines = nil
		parsed.warn("extension", fmt.Sprintf("%s NOT UNDERSTOOD: #%x", oid, []byte(value)))
	}
	for _, line := range parsed.lines {
		if critical {
			line.Text += " (critical)"
		}
		r.lines = append(r.lines, line)
	}
	return true
}

// readSequenceOf calls read for each element of value, which must be a non-empty SEQUENCE.
func readSequenceOf(value der, read func(*der) bool) bool {
	list, ok := parseSingle(value, asn1.SEQUENCE)
	return ok && readEach(list, read)
}

func readBasicConstraints(r *report, value der) bool {
	s, ok := parseSingle(value, asn1.SEQUENCE)
	var isCA bool
	if !ok || (s.PeekASN1Tag(asn1.BOOLEAN) && !s.ReadASN1Boolean(&isCA)) {
		return false
	}
	length := "any path length"
	if !s.Empty() {
		var n uint32
		if !s.ReadASN1Integer(&n) || !s.Empty() {
			return false
		}
		length = fmt.Sprintf("path length %d", n)
	} else if !isCA {
		r.add(labelCA, "no")
		return true
	}
	if isCA {
		r.warn(labelCA, "YES, it can issue certificates; "+length)
	} else {
		r.add(labelCA, "no; "+length)
	}
	return true
}

func readKeyUsage(r *report, value der) bool {
	var bits stdasn1.BitString
	// RFC 5280 defines nine bits, which occupy two bytes.
	if !value.ReadASN1BitString(&bits) || !value.Empty() || bits.BitLength > 16 {
		return false
	}
	var set []string
	for i := range bits.BitLength {
		if bits.At(i) == 1 && i < len(keyUsageNames) {
			set = append(set, keyUsageNames[i])
		} else if bits.At(i) == 1 {
			set = append(set, fmt.Sprintf("bit %d", i))
		}
	}
	const keyCertSign = 5 // the bit that permits signing certificates
	r.lines = append(r.lines,
		Line{Label: labelUsage, Text: cmp.Or(strings.Join(set, ", "), "none"), Warning: bits.At(keyCertSign) == 1})
	return true
}

func readExtKeyUsage(r *report, value der) bool {
	return readSequenceOf(value, func(list *der) bool {
		var oid string
		ok := readOID(list, &oid)
		r.add("purpose of the key", oidName(extKeyUsageNames, oid))
		return ok
	})
}

// altNamesReader returns a reader for the alternative names of a subject or issuer.
func altNamesReader(label string) func(*report, der) bool {
	return func(r *report, value der) bool {
		return readSequenceOf(value, func(list *der) bool { return r.readGeneralName(list, label, plainIP) })
	}
}

// readNameConstraints reads the permitted subtrees, which have the tag [0], and the excluded subtrees, which have the
// tag [1]. At least one of the lists must be present. r must be empty on entry.
func readNameConstraints(r *report, value der) bool {
	s, ok := parseSingle(value, asn1.SEQUENCE)
	for i, label := range []string{"permitted names", "excluded names"} {
		var subtrees der
		if tag := contextTag(uint8(i)); ok && s.PeekASN1Tag(tag) {
			ok = s.ReadASN1(&subtrees, tag) && readEach(subtrees, func(subtrees *der) bool {
				var subtree der
				return subtrees.ReadASN1(&subtree, asn1.SEQUENCE) &&
					r.readGeneralName(&subtree, label, maskedIP) && subtree.Empty()
			})
		}
	}
	return ok && s.Empty() && len(r.lines) > 0
}

func readSubjectKeyID(r *report, value der) bool {
	id, ok := parseSingle(value, asn1.OCTET_STRING)
	r.add("subject's key ID", fmt.Sprintf("%x", []byte(id)))
	return ok
}

// readAuthorityKeyID reads the extension that identifies the issuer's key. Its optional fields are a key ID [0], and
// the issuer [1] and serial number [2] of the issuer's own certificate. Only [1] is a constructed value, which is the
// form of tag that contextTag returns.
func readAuthorityKeyID(r *report, value der) bool {
	return readSequenceOf(value, func(s *der) bool {
		var content der
		var tag asn1.Tag
		if !s.ReadAnyASN1(&content, &tag) {
			return false
		}
		switch tag {
		case asn1.Tag(0).ContextSpecific():
			r.add("issuer's key ID", fmt.Sprintf("%x", []byte(content)))
		case contextTag(1):
			return readEach(content, func(s *der) bool { return r.readGeneralName(s, "issuer's issuer", plainIP) })
		case asn1.Tag(2).ContextSpecific():
			r.add("issuer's serial number", fmt.Sprintf("%#x", []byte(content)))
		default:
			return false
		}
		return true
	})
}

// readDistributionPoints reads CRL distribution points. It supports only points that consist of a full name alone.
func readDistributionPoints(r *report, value der) bool {
	return readSequenceOf(value, func(list *der) bool {
		var point der
		ok := list.ReadASN1(&point, asn1.SEQUENCE)
		// The point's distributionPoint field has the tag [0], and so does the fullName inside that field.
		name, isName := parseSingle(point, contextTag(0))
		full, isFull := parseSingle(name, contextTag(0))
		return ok && isName && isFull &&
			readEach(full, func(full *der) bool { return r.readGeneralName(full, "CRL at", plainIP) })
	})
}

func readAuthorityInfoAccess(r *report, value der) bool {
	return readSequenceOf(value, func(list *der) bool {
		var access der
		var oid string
		return list.ReadASN1(&access, asn1.SEQUENCE) && readOID(&access, &oid) && accessMethods[oid] != "" &&
			r.readGeneralName(&access, accessMethods[oid], plainIP) && access.Empty()
	})
}

func readPolicies(r *report, value der) bool {
	return readSequenceOf(value, func(list *der) bool {
		var policy der
		var oid string
		ok := list.ReadASN1(&policy, asn1.SEQUENCE) && readOID(&policy, &oid)
		if policy.Empty() {
			r.add("policy", oid)
		} else {
			r.warn("policy", fmt.Sprintf("%s, with qualifiers that are NOT UNDERSTOOD: #%x", oid, []byte(policy)))
		}
		return ok
	})
}

func readCRLNumber(r *report, value der) bool {
	var n big.Int
	if !readNumber(&value, &n) || !value.Empty() {
		return false
	}
	r.add("CRL number", n.String())
	return true
}

func readInvalidityDate(r *report, value der) bool {
	var since time.Time
	ok := readTime(&value, &since) && value.Empty()
	r.add("invalid", "invalid since "+formatTime(since))
	return ok
}

func readRevocationReason(r *report, value der) bool {
	var reason int
	ok := value.ReadASN1Enum(&reason) && value.Empty() && revocationReasons[reason] != ""
	r.add("reason", revocationReasons[reason])
	return ok
}
