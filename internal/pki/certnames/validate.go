package certnames

import (
	stdasn1 "encoding/asn1"
	"errors"
	"fmt"
	"net/mail"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"golang.org/x/net/idna"
	"golang.org/x/text/unicode/norm"
)

// Validate returns an error if RFC 5280, section 4.2.1.6, does not allow n as a subject alternative name. It checks
// host names, email addresses and URIs, and accepts the other kinds.
func (n Name) Validate() error {
	switch {
	case n.Kind == DNS && !IsHostName(strings.TrimPrefix(n.Value, "*.")):
		return fmt.Errorf("%+.100q is not a valid host name, such as www.example.org; "+
			"an international name must be in Punycode (xn--)", n.Value)
	case n.Kind == Email && !isEmailAddress(n.Value):
		return fmt.Errorf("%+.100q is not a valid email address, such as alice@example.org", n.Value)
	case n.Kind == URI && !isAbsoluteURI(n.Value):
		return fmt.Errorf("%+.100q is not a valid absolute URI, such as spiffe://example.org/web or urn:a:b", n.Value)
	}
	return nil
}

var (
	hostLabel     = regexp.MustCompile(`^\w([\w-]{0,61}\w)?$`)
	uriCharacters = regexp.MustCompile(`^([\w.~:/?#\[\]@!$&'()*+,;=-]|%[[:xdigit:]]{2})+$`) // RFC 3986, section 2
	printable     = regexp.MustCompile(`^[A-Za-z0-9 '()+,./:=?-]*$`)                        // a PrintableString
)

// IsHostName reports whether name is a host name without a wildcard (RFC 1123, section 2.1). Private networks have
// hosts with underscores, which verifiers accept, so those are refused only in the domain: the last two labels.
func IsHostName(name string) bool {
	const maxLength = 253
	labels := strings.Split(name, ".")
	if len(name) > maxLength || slices.ContainsFunc(labels, func(l string) bool { return !hostLabel.MatchString(l) }) {
		return false
	}
	if decoded, err := idna.Punycode.ToUnicode(lowerASCII(name)); err != nil || !norm.NFC.IsNormalString(decoded) {
		return false // a label with the prefix xn-- is not an international name (RFC 5891)
	}
	last := len(labels) - 1
	if last > 0 && strings.Contains(labels[last-1]+labels[last], "_") {
		return false
	}
	return strings.Trim(labels[last], "0123456789") != "" // a name that ends in a number is an IPv4 address
}

func isEmailAddress(text string) bool {
	address, err := mail.ParseAddress(text)
	if err != nil || address.Address != text || !isASCII(text) {
		return false
	}
	return IsHostName(text[strings.LastIndex(text, "@")+1:])
}

func isAbsoluteURI(text string) bool {
	u, err := url.Parse(text)
	if err != nil || !u.IsAbs() || !uriCharacters.MatchString(text) {
		return false
	}
	_, ipErr := netip.ParseAddr(u.Hostname())
	return u.Opaque != "" || ipErr == nil || IsHostName(u.Hostname())
}

// maxLengths holds the upper bounds of attributes in characters (RFC 5280, appendix A, and X.520), keyed as
// attributeTypes is.
var maxLengths = map[string]int{
	"CN": 64, "O": 64, "OU": 64, "TITLE": 64, "SERIALNUMBER": 64, "L": 128, "ST": 128, "STREET": 128,
	"POSTALCODE": 16, "EMAILADDRESS": 255,
}

// ValidateSubject returns an error if an attribute of a DER-encoded subject has a length, a string type or characters
// that RFC 5280 does not allow.
func ValidateSubject(der []byte) error {
	var subject []attributeSET
	if _, err := stdasn1.Unmarshal(der, &subject); err != nil {
		return errors.New("the subject is malformed")
	}
	for _, a := range slices.Concat(subject...) {
		typeName := a.Type.String()
		for name, oid := range attributeTypes {
			if oid == a.Type.String() {
				typeName = name
			}
		}
		if err := a.validate(typeName); err != nil {
			return fmt.Errorf("the subject's %s %+.100q %w", typeName, a.text(), err)
		}
	}
	return nil
}

// validate checks the value of a. typeName is its key in attributeTypes, or its OID. The error starts with a verb.
func (a attribute) validate(typeName string) error {
	text, isPrintable := a.text(), a.Value.Tag == stdasn1.TagPrintableString
	switch limit, isLimited := maxLengths[typeName]; {
	case text == "" || !isValidText(text):
		return errors.New("must not be empty or contain control characters")
	case isLimited && utf8.RuneCountInString(text) > limit:
		return fmt.Errorf("must have at most %d characters", limit)
	case isPrintable && !printable.MatchString(text):
		return errors.New("has characters that its type, PrintableString, does not allow")
	case (typeName == "C" || typeName == "SERIALNUMBER") && !isPrintable:
		return errors.New("must be a PrintableString: letters, digits, spaces and '()+,-./:=?")
	case typeName == "C" && len(text) != 2:
		return errors.New("must have two letters")
	case typeName == "EMAILADDRESS" && !isEmailAddress(text):
		return errors.New("must be a valid email address")
	}
	return nil
}

// NamesInSubject returns the attributes of a DER-encoded subject that are also valid as alternative names: the common
// names that are host names, and the email addresses.
func NamesInSubject(der []byte) (names []Name) {
	var subject []attributeSET
	if _, err := stdasn1.Unmarshal(der, &subject); err != nil {
		return nil
	}
	for _, a := range slices.Concat(subject...) {
		switch a.Type.String() {
		case oidCommonName:
			names = append(names, Name{DNS, a.text()})
		case oidEmail:
			names = append(names, Name{Email, a.text()})
		}
	}
	return slices.DeleteFunc(names, func(n Name) bool { return n.Validate() != nil })
}
