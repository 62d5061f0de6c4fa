package keylabel

import (
	"encoding/hex"
	"fmt"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"
)

// maxValueLen is the replicated state's limit for the value of a label, in bytes.
const maxValueLen = 256

// isVersionRef reports whether a text has the form NAME@VERSION. The agent derives such IDs and labels from key names.
var isVersionRef = regexp.MustCompile(`^[\w./-]+@[1-9][0-9]*$`).MatchString

// An Attribute is a PKCS #11 ID or label, in the form of the key label that stores it.
type Attribute struct {
	Key   string // PKCS11ID or PKCS11Label
	Value string
}

// IdentityAttributes returns the attributes to store for a key that arrives with a CKA_ID and a CKA_LABEL, and gets the given
// name. It omits a label that equals the name, because a stored label would stay with version 1 after a rotation. It
// also omits a label that a cluster has written, which is NAME@VERSION without another program's ID.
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

// RejectionReason returns the reason why no arriving key can retain the attribute, or "" if there is none.
func (a Attribute) RejectionReason() string {
	decoded, _ := hex.DecodeString(a.Value)
	switch {
	case len(a.Value) > maxValueLen:
		return "it is too long"
	case !utf8.ValidString(a.Value) || strings.ContainsFunc(a.Value, unicode.IsControl):
		return "it is not printable UTF-8"
	case isVersionRef(a.Value) || (a.Key == PKCS11ID && isVersionRef(string(decoded))):
		return "the form NAME@VERSION is reserved"
	}
	return ""
}

// LookupValues returns the label values under which the agent looks the attribute up.
func (a Attribute) LookupValues() []string {
	if a.Key == PKCS11ID {
		return []string{strings.ToLower(a.Value), strings.ToUpper(a.Value)}
	}
	return []string{a.Value}
}
