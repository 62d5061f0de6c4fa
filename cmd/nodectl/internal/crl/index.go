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

// These reasons are treated specially when entries are merged.
const (
	NoReason        Reason = -1 // the entry has no known reason code
	certificateHold Reason = 6  // the revocation is temporary
	removeFromCRL   Reason = 8  // an earlier hold is released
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
		known := strings.Replace(strings.Join(reasonNames, ", "), " ,", "", 1)
		return NoReason, fmt.Errorf("%.40q is no reason: want one of %s", name, known)
	}
	return Reason(i), nil
}

var (
	// indexLine matches a line of index.txt: status, expiry, optional revocation, serial number, file name and subject.
	// It captures all but the expiry and the file name. It accepts spaces, since an editor may have expanded the tabs.
	indexLine = regexp.MustCompile(`^([VRES])\s+\d+Z\s+(?:(\d+Z(?:,[^\t]*?)?)\s+)?(-?[[:xdigit:]]+)\s+\S+\s*(.*)`)

	generalizedTime = regexp.MustCompile(`^\d{12}(\d\d(\.\d+)?)?(Z|[+-]\d{4})$`)

	// reasonsWithDetail maps OpenSSL's pseudo-reasons, which require a time or a hold instruction, to standard names.
	reasonsWithDetail = map[string]string{
		"keytime": reasonNames[1], "cakeytime": reasonNames[2], "holdinstruction": reasonNames[certificateHold],
	}

	holdInstructionOIDs = map[string]string{
		"holdinstructionnone": "1.2.840.10040.2.1", "holdinstructioncallissuer": "1.2.840.10040.2.2",
		"holdinstructionreject": "1.2.840.10040.2.3",
	}
)

// parseIndex parses index.txt, the database of openssl ca and easy-rsa, and returns its revoked (status R) entries.
// It rejects an empty file, which may be a truncated CRL.
func parseIndex(text string) (*List, error) {
	l, number, empty := new(List), 0, true
	l.index = strings.NewReplacer("\r\n", "\n", "\r", "\n", "\uFEFF", "").Replace(text)
	for line := range strings.Lines(l.index) {
		number++
		if line = strings.TrimSpace(line); line == "" || line[0] == '#' {
			continue
		}
		fields := indexLine.FindStringSubmatch(line)
		if fields == nil || (fields[1] == "R") != (fields[2] != "") || len(fields[3]) > 2*maxNumberLen {
			return nil, fmt.Errorf("there is no CRL in it, and line %d is not a line of openssl's index.txt: "+
				"want V, R or E, the end, for R the revocation, a hexadecimal serial number and a file name", number)
		}
		empty = false
		if fields[1] != "R" {
			continue
		}
		e, err := parseIndexEntry(fields[3], fields[2])
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
		l.Subjects = append(l.Subjects, fields[4])
		if l.Entries = append(l.Entries, e); len(l.Entries) > MaxEntries {
			return nil, errTooLong
		}
	}
	if empty {
		return nil, errors.New("there is no CRL in it, and no line of an index.txt: it is empty")
	}
	return l, nil
}

// HasIndexEntry reports whether l is an index.txt that has a line with c's expiry, serial number and common name, if
// any. OpenSSL escapes some characters in names, so the name is not compared if the line contains a backslash.
func (l *List) HasIndexEntry(c *x509.Certificate) bool {
	expiry := c.NotAfter.UTC().Format("060102150405Z")
	line := regexp.MustCompile(fmt.Sprintf(`(?i)%s[\t ].*[\t ]0*%x[\t ].*`, expiry, c.SerialNumber)).FindString(l.index)
	return line != "" && (c.Subject.CommonName == "" || strings.Contains(line, `\`) ||
		strings.Contains(strings.TrimSpace(line)+"/", "/CN="+c.Subject.CommonName+"/"))
}

// parseIndexEntry builds an entry from a valid hexadecimal serial number and a revocation of the form
// TIME[,REASON[,DETAIL]]. DETAIL is the hold instruction for a hold, and the invalidity date for any other reason.
func parseIndexEntry(serial, revocation string) (e Entry, err error) {
	date, rest, _ := strings.Cut(revocation, ",")
	name, detail, _ := strings.Cut(rest, ",")
	var revokedAt time.Time
	utc, generalized := EncodeDER(asn1.UTCTime, []byte(date)), EncodeDER(asn1.GeneralizedTime, []byte(date))
	if !readTime(&utc, &revokedAt) && !readTime(&generalized, &revokedAt) {
		return e, fmt.Errorf("%.40q is no time", date)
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
	instruction := encodeOID(cmp.Or(holdInstructionOIDs[strings.ToLower(strings.ReplaceAll(detail, " ", ""))], detail))
	if reason == certificateHold && instruction != nil {
		e.extensions = append(e.extensions, newExtension(oidInstruction, instruction))
	} else if reason != certificateHold && generalizedTime.MatchString(detail) {
		e.extensions = append(e.extensions,
			newExtension(oidInvalidity, EncodeDER(asn1.GeneralizedTime, []byte(detail))))
	} else {
		return e, fmt.Errorf("%.40q does not go with the reason %s", detail, name)
	}
	return e, nil
}
