package certcmd

import (
	"bytes"
	"crypto/x509/pkix"
	"net"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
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

// An identity holds the DER subject and the alternative names for a certificate or request, and warnings about them.
type identity struct {
	subject      []byte
	alternatives []certnames.Name
	warnings     []string
}

// validate returns an error if a name is not allowed in a certificate. It skips a nil subject.
func (names *identity) validate() error {
	for _, n := range names.alternatives {
		if err := n.Validate(); err != nil {
			return err
		}
	}
	if names.subject == nil {
		return nil
	}
	return certnames.ValidateSubject(names.subject)
}

// hasHost reports whether a TLS client can match an alternative name with a server's address.
func (names *identity) hasHost() bool {
	return certnames.HasKind(names.alternatives, certnames.DNS) || certnames.HasKind(names.alternatives, certnames.IP)
}

// addFromSubject copies names from the subject into the alternative names, where verifiers look for them. It copies
// email addresses, as RFC 5280 requires. For a server without a host, it also copies a CN that is a host name.
func (names *identity) addFromSubject(forServer bool) {
	needsHost := forServer && !names.hasHost()
	for _, n := range certnames.NamesInSubject(names.subject) {
		if (n.Kind == certnames.Email || needsHost) && !slices.Contains(names.alternatives, n) {
			names.alternatives = append(names.alternatives, n)
		}
	}
}

// hasDomainInCN reports whether a CN is a host name with a domain. Unlike a single word, that suggests a server.
func (names *identity) hasDomainInCN() bool {
	return slices.ContainsFunc(certnames.NamesInSubject(names.subject), func(n certnames.Name) bool {
		return n.Kind == certnames.DNS && strings.Contains(n.Value, ".")
	})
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
			return nil, usage.Errorf("--subject: %v", err)
		}
		names.subject = subject
		if warning != "" {
			names.warnings = []string{"--subject: " + warning}
		}
	}

	for _, name := range n.dns {
		names.alternatives = append(names.alternatives, certnames.Name{Kind: certnames.DNS, Value: name})
	}
	for _, text := range n.emails {
		names.alternatives = append(names.alternatives, certnames.Name{Kind: certnames.Email, Value: text})
	}
	for _, text := range n.ips {
		ip := net.ParseIP(text)
		if ip == nil {
			return nil, usage.Errorf("--ip %.80q is not a valid IP address", text)
		} else if ip.To4() != nil {
			ip = ip.To4()
		}
		names.alternatives = append(names.alternatives, certnames.Name{Kind: certnames.IP, Value: string(ip)})
	}
	for _, text := range n.uris {
		names.alternatives = append(names.alternatives, certnames.Name{Kind: certnames.URI, Value: text})
	}
	if err := names.validate(); err != nil {
		return nil, usage.Errorf("%v", err)
	}
	return names, nil
}
