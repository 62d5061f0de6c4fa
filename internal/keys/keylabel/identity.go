package keylabel

import (
	"encoding/hex"
	"fmt"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"
)

// PKCS #11 applications find a key by its CKA_ID or CKA_LABEL attribute. A key that is imported, or adopted from a
// device in which it already exists, can retain these attributes, so that such applications need not be reconfigured.
//
// The cluster stores both attributes as key labels, which are name-value pairs on a key and are distinct from
// CKA_LABEL. The agent, the process that serves the cluster's keys to those applications, resolves a stored attribute
// to version 1 of the key.

// maxValueLen is the replicated state's limit for the value of a label, in bytes.
const maxValueLen = 256

// isVersionRef reports whether a text has the form NAME@VERSION. The agent derives such IDs and labels from key names.
var isVersionRef = regexp.MustCompile(`^[\w./-]+@[1-9][0-9]*$`).MatchString

// An Attribute is a PKCS #11 ID or label, in the form of the key label that stores it.
type Attribute struct {
	Key   string // PKCS11ID or PKCS11Label
	Value string
}

// IdentityAttributes returns the attributes to store for a key that is imported or adopted under name, and whose
// CKA_ID and CKA_LABEL were id and label.
//
// It omits a label that equals name, because a stored label would still refer to version 1 after a rotation. It also
// omits a label that a cluster generated, which it recognises by the form NAME@VERSION and an empty id.
func IdentityAttributes(name string, id []byte, label string) (attributes []Attribute) {
	if len(id) > 0 {
		attributes = append(attributes, Attribute{PKCS11ID, hex.EncodeToString(id)})
	}
	isFromCluster := len(id) == 0 && isVersionRef(label)
	if label != "" && label != name && !isFromCluster {
		attributes = append(attributes, Attribute{PKCS11Label, label})
	}
	return attributes
}

// String describes the attribute for a message.
func (a Attribute) String() string {
	if a.Key == PKCS11ID {
		return fmt.Sprintf("PKCS #11 ID %.256q", a.Value)
	}
	return fmt.Sprintf("PKCS #11 label %.256q", a.Value)
}

// RejectionReason explains why the attribute is invalid for any imported or adopted key. It returns "" if the
// attribute is valid.
func (a Attribute) RejectionReason() string {
	decoded, _ := hex.DecodeString(a.Value)
	switch {
	case len(a.Value) > maxValueLen:
		return "the value is too long"
	case !utf8.ValidString(a.Value) || strings.ContainsFunc(a.Value, unicode.IsControl):
		return "the value is not printable UTF-8"
	case isVersionRef(a.Value) || (a.Key == PKCS11ID && isVersionRef(string(decoded))):
		return "the form NAME@VERSION is reserved"
	}
	return ""
}

// LookupValues returns the label values under which the agent looks the attribute up. An ID is stored in hexadecimal,
// which may be in either case.
func (a Attribute) LookupValues() []string {
	if a.Key == PKCS11ID {
		return []string{strings.ToLower(a.Value), strings.ToUpper(a.Value)}
	}
	return []string{a.Value}
}
