package certcmd

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"net"
	"net/mail"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// names are the flags that say whom a certificate or a request is for.
type names struct {
	subject                string
	dns, ips, emails, uris []string
}

func (n *names) add(c *cobra.Command) {
	f := c.Flags()
	f.StringVar(&n.subject, "subject", "", "`NAME` such as \"CN=Root CA,O=Example,C=DE\" or /C=DE/O=Example/CN=Root")
	f.StringSliceVar(&n.dns, "dns", nil, "host `NAMES`")
	f.StringSliceVar(&n.ips, "ip", nil, "IP `ADDRESSES`")
	f.StringSliceVar(&n.emails, "email", nil, "mail `ADDRESSES`")
	f.StringArrayVar(&n.uris, "uri", nil, "`URI` such as spiffe://example.org/web; again for more")
}

func (n *names) hasAlternatives() bool { return len(n.dns)+len(n.ips)+len(n.emails)+len(n.uris) > 0 }

var hostName = regexp.MustCompile(`^(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*$`)

// parse returns the names in the fields of a request.
func (n *names) parse() (r *x509.CertificateRequest, err error) {
	r = &x509.CertificateRequest{DNSNames: n.dns, EmailAddresses: n.emails}
	if n.subject != "" {
		if r.RawSubject, err = parseSubject(n.subject); err != nil {
			return nil, cli.Usage("--subject: %v", err)
		}
	}
	for _, name := range n.dns {
		if !hostName.MatchString(name) || net.ParseIP(name) != nil {
			return nil, cli.Usage("--dns %.80q is no host name in ASCII: an address goes with --ip, and other letters as xn--", name)
		}
	}
	for _, text := range n.emails {
		if address, err := mail.ParseAddress(text); err != nil || address.Address != text {
			return nil, cli.Usage("--email %.80q is no mail address", text)
		}
	}
	for _, text := range n.ips {
		if r.IPAddresses = append(r.IPAddresses, net.ParseIP(text)); net.ParseIP(text) == nil {
			return nil, cli.Usage("--ip %.80q is no IP address", text)
		}
	}
	for _, text := range n.uris {
		uri, err := url.Parse(text)
		if err != nil || !uri.IsAbs() {
			return nil, cli.Usage("--uri %.80q is no URI with a scheme", text)
		}
		r.URIs = append(r.URIs, uri)
	}
	return r, nil
}

// attribute is a part of a subject. One with ascii is an IA5String.
type attribute struct {
	oid   asn1.ObjectIdentifier
	ascii bool
}

var attributes = map[string]attribute{
	"CN": {oid: []int{2, 5, 4, 3}}, "SERIALNUMBER": {oid: []int{2, 5, 4, 5}}, "C": {oid: []int{2, 5, 4, 6}}, "L": {oid: []int{2, 5, 4, 7}},
	"ST": {oid: []int{2, 5, 4, 8}}, "STREET": {oid: []int{2, 5, 4, 9}}, "O": {oid: []int{2, 5, 4, 10}}, "OU": {oid: []int{2, 5, 4, 11}},
	"POSTALCODE": {oid: []int{2, 5, 4, 17}}, "EMAILADDRESS": {[]int{1, 2, 840, 113549, 1, 9, 1}, true},
	"DC": {[]int{0, 9, 2342, 19200300, 100, 1, 25}, true},
}

var countryCode = regexp.MustCompile(`^[A-Z]{2}$`)

// parseSubject reads a name as RFC 4514 writes it, the most specific part first, or as openssl's -subj takes it.
// A text without = is a common name. A backslash takes the next character as it is.
func parseSubject(text string) (der []byte, err error) {
	if !utf8.ValidString(text) || strings.ContainsFunc(text, unicode.IsControl) {
		return nil, errors.New("it has control characters, or is not UTF-8")
	}
	var parts []string
	switch {
	case !strings.Contains(text, "="):
		parts = []string{"CN=" + text}
	case strings.HasPrefix(text, "/"):
		parts = splitUnescaped(text[1:], '/')
	default:
		parts = splitUnescaped(text, ',')
		slices.Reverse(parts)
	}
	var name pkix.RDNSequence
	for _, part := range parts {
		kind, value, _ := strings.Cut(part, "=")
		kind, value = strings.ToUpper(strings.TrimSpace(kind)), strings.TrimSpace(value)
		a, known := attributes[kind]
		switch {
		case !known || value == "":
			return nil, fmt.Errorf(`%.80q: want CN, O, OU, C, ST, L, street, postalCode, serialNumber, emailAddress or DC, `+
				`and a value; write \, for a comma in a value`, part)
		case kind == "C" && !countryCode.MatchString(value):
			return nil, fmt.Errorf("%.80q: a country is two capital letters", part)
		case a.ascii && strings.ContainsFunc(value, func(r rune) bool { return r > unicode.MaxASCII }):
			return nil, fmt.Errorf("%.80q: want ASCII", part)
		}
		entry := pkix.AttributeTypeAndValue{Type: a.oid, Value: value}
		if a.ascii {
			entry.Value = asn1.RawValue{Tag: asn1.TagIA5String, Bytes: []byte(value)}
		}
		name = append(name, pkix.RelativeDistinguishedNameSET{entry})
	}
	return asn1.Marshal(name)
}

func splitUnescaped(text string, separator rune) []string {
	parts, escaped := []string{""}, false
	for _, r := range text {
		switch {
		case !escaped && r == '\\':
			escaped = true
		case !escaped && r == separator:
			parts = append(parts, "")
		default:
			parts[len(parts)-1], escaped = parts[len(parts)-1]+string(r), false
		}
	}
	return parts
}
