package certnames

import (
	"cmp"
	"encoding/asn1"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// attributeTypes maps the upper-case names of attribute types to their OIDs.
var attributeTypes = map[string]string{
	"CN": oidCommonName, "SN": "2.5.4.4", "SERIALNUMBER": "2.5.4.5", "C": "2.5.4.6", "L": "2.5.4.7", "ST": "2.5.4.8",
	"STREET": "2.5.4.9", "O": "2.5.4.10", "OU": "2.5.4.11", "TITLE": "2.5.4.12", "POSTALCODE": "2.5.4.17",
	"GN": "2.5.4.42", "EMAILADDRESS": oidEmail, "UID": "0.9.2342.19200300.100.1.1", "DC": "0.9.2342.19200300.100.1.25",
}

var (
	countryCode = regexp.MustCompile(`^[A-Z]{2}$`)
	hexValue    = regexp.MustCompile(`^#([[:xdigit:]]{2}){3,}$`) // RFC 4514's form for raw DER: # and hexadecimal bytes
	escape      = regexp.MustCompile(`\\([[:xdigit:]]{2}|.)`)    // a backslash and a hexadecimal byte or one character
	// These patterns match separators. A plus or a semicolon counts as one only before "TYPE=", so that
	// O=A+B is a single value.
	comma, slash    = regexp.MustCompile(`^,`), regexp.MustCompile(`^/`)
	plus, semicolon = regexp.MustCompile(`^\+ *[\w.-]+ *=`), regexp.MustCompile(`^; *[\w.-]+ *=`)
	// trimmedValue captures a value without the unescaped white space around it. It does not match a text
	// that ends in a lone backslash.
	trimmedValue = regexp.MustCompile(`^\pZ*((?:[^\\]|\\.)*?)\pZ*$`)
	// legacyHexEscape matches a value that contains a \xNN escape, which is not supported.
	legacyHexEscape = regexp.MustCompile(`^(?:[^\\]|\\.)*\\x[[:xdigit:]]{2}`)
)

// ParseSubject converts a distinguished name from text to DER. It accepts three forms:
//
//   - RFC 4514, with the most specific component first: "CN=web,O=Example".
//   - The slash form of OpenSSL's -subj option, in the opposite order: "/O=Example/CN=web".
//   - A text without "=", which becomes the common name.
//
// It returns a warning if text looks like OpenSSL's default output, which resembles RFC 4514 but lists the
// components in the opposite order.
func ParseSubject(text string) (der []byte, warning string, err error) {
	if !isValidText(text) {
		return nil, "", errInvalidText
	}
	if !strings.Contains(text, "=") {
		text = "/CN=" + strings.NewReplacer(`\`, `\\`, "/", `\/`).Replace(text)
	}
	text, slashForm := strings.CutPrefix(text, "/")
	parts := splitUnescaped(text, slash)
	if !slashForm {
		parts = splitUnescaped(text, comma)
		slices.Reverse(parts)
	}

	// Each part is a relative distinguished name: a set of one or more attributes, joined by "+".
	name := make([]attributeSET, len(parts))
	for i, part := range parts {
		for _, pair := range splitUnescaped(part, plus) {
			a, err := parseAttribute(pair, slashForm)
			if err != nil {
				return nil, "", fmt.Errorf("%.80q: %w", pair, err)
			}
			name[i] = append(name[i], a)
		}
	}

	// OpenSSL's default output has a space after each comma, but people type that too. The warning therefore
	// requires a second sign: a space before the first "=", as in "O = Example, OU = IT", or a common name that
	// comes last instead of first, as in "O=Example, CN=web".
	//
	// parts and name are in reverse order, so index 0 is the last component of the text.
	if !slashForm && len(parts) > 1 && strings.HasPrefix(parts[0], " ") {
		const orderWarning = "the name looks like openssl's default output, whose order is the opposite of RFC 4514: " +
			"print the name with -nameopt RFC2253, or write it without spaces around = and after commas"
		firstType, _, _ := strings.Cut(text, "=")
		isCN := func(part attributeSET) bool { return part[0].Type.String() == oidCommonName }
		commonNameLast := isCN(name[0]) && !isCN(name[len(name)-1])
		if strings.HasSuffix(firstType, " ") || commonNameLast {
			warning = orderWarning
		}
	}
	der, err = asn1.Marshal(name)
	return der, warning, err
}

var errInvalidText = errors.New("the value must be UTF-8 without control characters")

func isValidText(text string) bool {
	return utf8.ValidString(text) && !strings.ContainsFunc(text, unicode.IsControl)
}

// splitUnescaped splits text at each unescaped position where separator matches. It removes only the first
// byte of each match, and leaves escape sequences intact.
func splitUnescaped(text string, separator *regexp.Regexp) (parts []string) {
	start := 0
	for i := 0; i < len(text); i++ {
		if text[i] == '\\' {
			i++
		} else if separator.MatchString(text[i:]) {
			parts, start = append(parts, text[start:i]), i+1
		}
	}
	return append(parts, text[start:])
}

// parseAttribute parses one "TYPE=value" pair, where TYPE is a name in attributeTypes or a dotted OID.
// slashForm selects the syntax of OpenSSL's -subj option, which has no #DER values and no \NN escapes.
func parseAttribute(pair string, slashForm bool) (a attribute, err error) {
	typeName, text, _ := strings.Cut(pair, "=")
	typeName = strings.ToUpper(strings.TrimSpace(typeName))
	for number := range strings.SplitSeq(cmp.Or(attributeTypes[typeName], typeName), ".") {
		n, parseErr := strconv.ParseUint(number, 10, 30) // 30 bits fit an int on every platform
		a.Type = append(a.Type, int(n))
		err = errors.Join(err, parseErr)
	}
	if err != nil || strings.TrimSpace(text) == "" {
		return a, errors.New(`expected TYPE=value, where TYPE is CN, O, OU, C, ST, L, street, postalCode, ` +
			`serialNumber, emailAddress, DC, UID, SN, GN, title or an OID; ` +
			`write \, for a comma in a value, and \+ for a plus`)
	}

	// Trim the value, handle the special syntax of RFC 4514, and resolve the escapes.
	found := trimmedValue.FindStringSubmatch(text)
	if found == nil || legacyHexEscape.MatchString(text) {
		return a, errors.New(`invalid escape: write \\ for a backslash, and the character itself instead of \xNN`)
	}
	text = found[1]
	switch {
	case slashForm: // the other cases apply only to RFC 4514
	case hexValue.MatchString(text):
		a.Value.FullBytes, _ = hex.DecodeString(text[1:])
		if rest, err := asn1.Unmarshal(a.Value.FullBytes, new(asn1.RawValue)); err != nil || len(rest) > 0 {
			break // not DER, so treat a value such as #123456 as text
		}
		if _, err := asn1.Unmarshal(a.Value.FullBytes, &text); err != nil || !isValidText(text) {
			return a, errors.New(`a value that starts with # must be a DER-encoded string; write \# for a literal #`)
		}
		return a, nil
	case len(splitUnescaped(text, semicolon)) > 1 || (strings.HasPrefix(text, `"`) && strings.HasSuffix(text, `"`)):
		return a, errors.New(`RFC 4514 does not allow quoted values or ; as a separator: write \" and \; in a value`)
	}
	text = escape.ReplaceAllStringFunc(text, func(escaped string) string {
		if code, err := hex.DecodeString(escaped[1:]); err == nil && !slashForm {
			return string(code)
		}
		return escaped[1:]
	})
	return a.withText(text)
}

// withText validates text as a value of a.Type, and returns a copy of a that holds the encoded value.
func (a attribute) withText(text string) (_ attribute, err error) {
	var stringType string // if empty, encoding/asn1 uses PrintableString where possible, and otherwise UTF8String
	switch oid := a.Type.String(); {
	case !isValidText(text):
		return a, errInvalidText
	case oid == attributeTypes["C"] && !countryCode.MatchString(text):
		return a, errors.New("the country code must be two capital letters")
	case oid == oidEmail || oid == attributeTypes["DC"]:
		stringType = "ia5"
		if !isASCII(text) {
			return a, errors.New("the value must be ASCII")
		}
	}
	a.Value.FullBytes, err = asn1.MarshalWithParams(text, stringType)
	return a, err
}
