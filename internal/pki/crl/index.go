package crl

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/crypto/cryptobyte/asn1"
)

// Reason is the reason for a revocation: a CRLReason code of RFC 5280.
type Reason int

// These reasons are treated specially when entries are parsed or merged.
const (
	NoReason        Reason = -1 // the entry has no known reason code
	unspecified     Reason = 0
	keyCompromise   Reason = 1
	caCompromise    Reason = 2
	certificateHold Reason = 6 // the revocation is temporary
	removeFromCRL   Reason = 8 // an earlier hold is released
)

// reasonNames is indexed by Reason. Code 7 is unassigned.
var reasonNames = []string{
	"unspecified", "keyCompromise", "CACompromise", "affiliationChanged", "superseded", "cessationOfOperation",
	"certificateHold", "", "removeFromCRL", "privilegeWithdrawn", "AACompromise",
}

// ParseReason parses the name of a reason, ignoring case. It returns NoReason for the empty string.
func ParseReason(name string) (Reason, error) {
	i := slices.IndexFunc(reasonNames, func(r string) bool { return r != "" && strings.EqualFold(r, name) })
	if i < 0 && name != "" {
		known := strings.Replace(strings.Join(reasonNames, ", "), " ,", "", 1) // omit the unassigned code
		return NoReason, fmt.Errorf("unknown revocation reason %.40q: must be one of %s", name, known)
	}
	return Reason(i), nil // for an empty name i is -1, which is NoReason
}

var (
	// indexLine matches a line of index.txt: status, expiry, optional revocation, serial number, file name and subject.
	// It captures all but the expiry and the file name. It accepts spaces, since an editor may have expanded the tabs.
	indexLine = regexp.MustCompile(`^([VRES])\s+\d+Z\s+(?:(\d+Z(?:,[^\t]*?)?)\s+)?(-?[[:xdigit:]]+)\s+\S+\s*(.*)`)

	generalizedTime = regexp.MustCompile(`^\d{12}(\d\d(\.\d+)?)?(Z|[+-]\d{4})$`)

	// reasonsWithDetail maps OpenSSL's pseudo-reasons, which require a time or a hold instruction, to standard names.
	reasonsWithDetail = map[string]string{
		"keytime": reasonNames[keyCompromise], "cakeytime": reasonNames[caCompromise],
		"holdinstruction": reasonNames[certificateHold],
	}

	holdInstructionOIDs = map[string]string{
		"holdinstructionnone": "1.2.840.10040.2.1", "holdinstructioncallissuer": "1.2.840.10040.2.2",
		"holdinstructionreject": "1.2.840.10040.2.3",
	}
)

// parseIndex parses index.txt, the database of openssl ca and easy-rsa, and returns its revoked (status R) entries.
// text must come from textfile.TrimLines. parseIndex rejects an empty file, which may be a truncated CRL.
func parseIndex(text string) (*List, error) {
	const statusField, revocationField, serialField, subjectField = 1, 2, 3, 4 // the groups of indexLine
	list := &List{index: text}
	lineNumber, empty := 0, true
	for line := range strings.Lines(list.index) {
		lineNumber++
		if line = strings.TrimSpace(line); line == "" || line[0] == '#' {
			continue
		}
		fields := indexLine.FindStringSubmatch(line)
		revoked := fields != nil && fields[statusField] == "R"
		// Reject a line that is malformed, has status R without a revocation or vice versa, or has too long a serial
		// number. maxNumberLen is in bytes, each of which takes two hexadecimal digits.
		if fields == nil || revoked != (fields[revocationField] != "") || len(fields[serialField]) > 2*maxNumberLen {
			return nil, fmt.Errorf("the file contains no CRL, and line %d is not a valid OpenSSL index.txt entry: "+
				"expected a status (V, R or E), an expiry time, a revocation time (only for R), "+
				"a hexadecimal serial number and a file name", lineNumber)
		}
		empty = false
		if !revoked {
			continue
		}
		entry, err := parseIndexEntry(fields[serialField], fields[revocationField])
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", lineNumber, err)
		}
		list.Subjects = append(list.Subjects, fields[subjectField])
		list.Entries = append(list.Entries, entry)
		if len(list.Entries) > MaxEntries {
			return nil, errTooLong
		}
	}
	if empty {
		return nil, errors.New("the file is empty: expected a CRL or an OpenSSL index.txt")
	}
	return list, nil
}

// HasIndexEntry reports whether l is an index.txt that has a line with c's expiry, serial number and common name, if
// any. OpenSSL escapes some characters in names, so the name is not compared if the line contains a backslash.
func (l *List) HasIndexEntry(c *x509.Certificate) bool {
	expiry := c.NotAfter.UTC().Format("060102150405Z")
	// Match from the expiry to the end of the line. The hexadecimal serial number may have leading zeros.
	line := regexp.MustCompile(fmt.Sprintf(`(?i)%s[\t ].*[\t ]0*%x[\t ].*`, expiry, c.SerialNumber)).FindString(l.index)
	skipName := c.Subject.CommonName == "" || strings.Contains(line, `\`)
	// The line ends with a subject such as /O=Example/CN=host. Appending a slash delimits its last component too.
	return line != "" && (skipName || strings.Contains(strings.TrimSpace(line)+"/", "/CN="+c.Subject.CommonName+"/"))
}

// parseIndexEntry builds an entry from a valid hexadecimal serial number and a revocation of the form
// TIME[,REASON[,DETAIL]]. DETAIL is the hold instruction for a hold, and the invalidity date for any other reason.
func parseIndexEntry(serial, revocation string) (e Entry, err error) {
	date, rest, _ := strings.Cut(revocation, ",")
	name, detail, _ := strings.Cut(rest, ",")

	// The date is the text of either ASN.1 time type, so wrap it in each tag and let the DER parser try both.
	var revokedAt time.Time
	utc, generalized := EncodeDER(asn1.UTCTime, []byte(date)), EncodeDER(asn1.GeneralizedTime, []byte(date))
	if !readTime(&utc, &revokedAt) && !readTime(&generalized, &revokedAt) {
		return e, fmt.Errorf("invalid revocation time %.40q: expected YYMMDDHHMMSSZ or YYYYMMDDHHMMSSZ", date)
	}
	standardName, needsDetail := reasonsWithDetail[strings.ToLower(name)]
	reason, err := ParseReason(cmp.Or(standardName, name))
	if err != nil {
		return e, err
	}
	e.Serial, _ = new(big.Int).SetString(serial, 16)
	e.revokedAt, e.extensions = encodeTime(revokedAt), reason.extensions()
	if detail == "" && !needsDetail {
		return e, nil
	}

	// A hold instruction is either a name, whose case and spaces are ignored, or a dotted OID.
	instruction := encodeOID(cmp.Or(holdInstructionOIDs[strings.ToLower(strings.ReplaceAll(detail, " ", ""))], detail))
	if reason == certificateHold && instruction != nil {
		e.extensions = append(e.extensions, newExtension(oidInstruction, instruction))
	} else if reason != certificateHold && generalizedTime.MatchString(detail) {
		e.extensions = append(e.extensions,
			newExtension(oidInvalidity, EncodeDER(asn1.GeneralizedTime, []byte(detail))))
	} else {
		return e, fmt.Errorf("invalid detail %.40q for revocation reason %s: "+
			"expected a time as YYYYMMDDHHMMSSZ (for a hold, a hold instruction)", detail, name)
	}
	return e, nil
}
