package certcmd

import (
	"bytes"
	"crypto/x509/pkix"
	"net"
	"net/mail"
	"net/url"
	"regexp"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
)

// nameFlags holds the flags that specify the subject and the alternative names of a certificate or request.
type nameFlags struct {
	subject                string
	dns, ips, emails, uris []string
}

func (n *nameFlags) register(c *cobra.Command) {
	f := c.Flags()
	f.StringVar(&n.subject, "subject", "", "`NAME` such as \"CN=Root CA,O=Example,C=DE\" or /C=DE/O=Example/CN=Root")
	f.StringSliceVar(&n.dns, "dns", nil, "host `NAMES` to include as alternative names")
	f.StringSliceVar(&n.ips, "ip", nil, "IP `ADDRESSES` to include as alternative names")
	f.StringSliceVar(&n.emails, "email", nil, "email `ADDRESSES` to include as alternative names")
	f.StringArrayVar(&n.uris, "uri", nil, "`URI` such as spiffe://example.org/web; repeatable")
}

func (n *nameFlags) hasAlternatives() bool {
	return len(n.dns)+len(n.ips)+len(n.emails)+len(n.uris) > 0
}

var hostNamePattern = regexp.MustCompile(`^(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*$`)

// An identity holds the DER subject and the alternative names for a certificate or request, and warnings about them.
type identity struct {
	subject      []byte
	alternatives []certnames.Name
	warnings     []string
}

// extensions returns the subject alternative name (SAN) extension, or nil if there are no alternative names. The
// extension is critical if the subject is empty, as RFC 5280 requires.
func (names *identity) extensions() ([]pkix.Extension, error) {
	if len(names.alternatives) == 0 {
		return nil, nil
	}
	e, err := certnames.SANExtension(names.alternatives, bytes.Equal(names.subject, emptySubject))
	if err != nil {
		return nil, cli.WithHint("specify different alternative names", err)
	}
	return []pkix.Extension{e}, nil
}

func printWarnings(a *cli.App, warnings []string) {
	for _, warning := range warnings {
		a.Infof("warning: %s", warning)
	}
}

// parse validates the flags and returns the names that they specify. The subject is nil without --subject.
func (n *nameFlags) parse() (*identity, error) {
	names := new(identity)
	if n.subject != "" {
		subject, warning, err := certnames.ParseSubject(n.subject)
		if err != nil {
			return nil, cli.UsageErrorf("--subject: %v", err)
		}
		names.subject = subject
		if warning != "" {
			names.warnings = []string{"--subject: " + warning}
		}
	}

	for _, name := range n.dns {
		if !hostNamePattern.MatchString(name) || net.ParseIP(name) != nil {
			return nil, cli.UsageErrorf("--dns %.80q is not a valid ASCII host name; "+
				"use --ip for an IP address, and Punycode (xn--) for an international name", name)
		}
		names.alternatives = append(names.alternatives, certnames.Name{Kind: certnames.DNS, Value: name})
	}
	for _, text := range n.emails {
		if address, err := mail.ParseAddress(text); err != nil || address.Address != text {
			return nil, cli.UsageErrorf("--email %.80q is not a valid email address", text)
		}
		names.alternatives = append(names.alternatives, certnames.Name{Kind: certnames.Email, Value: text})
	}
	for _, text := range n.ips {
		ip := net.ParseIP(text)
		if ip == nil {
			return nil, cli.UsageErrorf("--ip %.80q is not a valid IP address", text)
		} else if ip.To4() != nil {
			ip = ip.To4()
		}
		names.alternatives = append(names.alternatives, certnames.Name{Kind: certnames.IP, Value: string(ip)})
	}
	for _, text := range n.uris {
		uri, err := url.Parse(text)
		if err != nil || !uri.IsAbs() {
			return nil, cli.UsageErrorf("--uri %.80q is not a valid URI with a scheme", text)
		}
		names.alternatives = append(names.alternatives, certnames.Name{Kind: certnames.URI, Value: uri.String()})
	}
	return names, nil
}
