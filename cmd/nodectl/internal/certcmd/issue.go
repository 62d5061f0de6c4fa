package certcmd

import (
	"bytes"
	"crypto"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// clockSkew is how far certificates and CRLs are backdated, so that verifiers with slow clocks accept them.
const clockSkew = time.Minute

// noPathLimit is the path length that allows any number of CAs below a CA.
const noPathLimit = -1

var (
	emptySubject = []byte{0x30, 0} // an empty DER SEQUENCE

	purposes = map[string]x509.ExtKeyUsage{
		"server": x509.ExtKeyUsageServerAuth, "client": x509.ExtKeyUsageClientAuth, "code": x509.ExtKeyUsageCodeSigning,
		"email": x509.ExtKeyUsageEmailProtection,
	}
	// issueFlagNames lists the flags of [issueFlags], so that signFlags.validate can reject those that do not apply.
	issueFlagNames = []string{
		"subject", "dns", "ip", "email", "uri", "ca", "path-length", "permit-dns", "permit-ip", "for", "crl-url",
		"all-names",
	}
)

// issueFlags holds the flags that determine the content of a certificate.
type issueFlags struct {
	nameFlags
	ca, allNames               bool
	pathLength                 int
	permittedDNS, permittedIPs []string
	purposes, crlURLs          []string

	// predecessor is not a flag. If an existing CA is certified again, it is that CA's previous certificate.
	predecessor *x509.Certificate
}

func (f *issueFlags) register(c *cobra.Command) {
	f.nameFlags.register(c)
	flags := c.Flags()
	flags.BoolVar(&f.allNames, "all-names", false,
		"with --csr: also copy other kinds of alternative name, such as a UPN or a directory name")
	flags.BoolVar(&f.ca, "ca", false, "issue a CA certificate, which may sign certificates and CRLs")
	flags.IntVar(&f.pathLength, "path-length", noPathLimit,
		"with --ca or --cross: `NUMBER` of CA levels allowed below the new CA; -1 means no limit")
	flags.StringSliceVar(&f.permittedDNS, "permit-dns", nil,
		"with --ca or --cross: restrict the CA's host names, email addresses and URIs to these `DOMAINS`")
	flags.StringSliceVar(&f.permittedIPs, "permit-ip", nil,
		"with --permit-dns: `NETWORKS` such as 10.0.0.0/8 whose addresses the CA may certify; by default none")
	flags.StringSliceVar(&f.purposes, "for", nil, "restrict the certificate to these `PURPOSES`: "+purposeNames())
	flags.StringArrayVar(&f.crlURLs, "crl-url", nil, "`URL` of the issuer's CRL; repeatable")
	cli.RejectEmpty(c, "subject", "dns", "permit-dns", "permit-ip", "for")
}

func purposeNames() string { return strings.Join(slices.Sorted(maps.Keys(purposes)), ", ") }

// validate checks the flags' values and combinations. --self (passed as self), --csr and --cross belong to
// [signFlags]. They select what is signed: the key's own certificate, a request, or another CA's certificate.
func (f *issueFlags) validate(c *cobra.Command, self bool) error {
	switch {
	case !f.ca && !c.Flags().Changed("cross") && (c.Flags().Changed("path-length") || len(f.permittedDNS) > 0):
		return usage.Errorf("--path-length and --permit-dns require --ca or --cross")
	case len(f.permittedIPs) > 0 && len(f.permittedDNS) == 0:
		return usage.Errorf("--permit-ip requires --permit-dns, because the CA could otherwise certify any host")
	case f.allNames && !c.Flags().Changed("csr"):
		return usage.Errorf("--all-names requires --csr")
	case f.pathLength < noPathLimit:
		return usage.Errorf("--path-length must be 0 or more, or -1 for no limit")
	case self && f.subject == "":
		return usage.Errorf("--self requires --subject")
	}
	// If no flag specifies an alternative name, those that the requester chose are certified. Otherwise an empty
	// --ip or --email is harmless.
	for _, name := range []string{"ip", "email"} {
		if c.Flags().Changed(name) && c.Flags().Changed("csr") && !f.hasAlternatives() {
			return cli.EmptyFlagError(name)
		}
	}
	for _, name := range f.purposes {
		if _, known := purposes[name]; !known {
			return usage.Errorf("--for %.40q: must be one of %s", name, purposeNames())
		}
	}
	if _, err := f.nameConstraints(nil); err != nil {
		return err
	}
	for _, text := range f.crlURLs {
		if u, err := url.Parse(text); err != nil || !u.IsAbs() {
			return usage.Errorf("--crl-url %.80q is not an absolute URL", text)
		}
	}
	_, err := f.parse()
	return err
}

// nameConstraints returns the extension for --permit-dns and --permit-ip. With --cross, original holds the extensions
// of the CA's certificate, whose constraints can only be narrowed.
func (f *issueFlags) nameConstraints(original []pkix.Extension) (e pkix.Extension, err error) {
	for _, domain := range f.permittedDNS {
		if !certnames.IsHostName(strings.TrimPrefix(domain, ".")) {
			return e, usage.Errorf(
				"--permit-dns %.80q is not a valid domain; use the form example.org, which includes subdomains", domain)
		}
	}
	var networks []netip.Prefix
	for _, text := range f.permittedIPs {
		network, err := netip.ParsePrefix(text)
		// 10.1.2.3/8 is refused, because its author may have meant a much smaller network.
		if err != nil || network != network.Masked() || network.Addr().Is4In6() {
			return e, usage.Errorf(
				"--permit-ip %.80q is not a valid network; use the form 10.0.0.0/8, or 10.1.2.3/32 for one address", text)
		}
		networks = append(networks, network)
	}

	e = pkix.Extension{Id: certnames.OIDNameConstraints, Critical: true}
	for _, old := range original {
		if old.Id.Equal(e.Id) {
			e.Value = old.Value
		}
	}
	if e.Value, err = certnames.Restrict(e.Value, f.permittedDNS, networks); err != nil {
		return e, usage.Errorf("cannot restrict the CA: %v", err)
	}
	return e, nil
}

// builder returns the function that builds the certificate for request. If issuer is nil, the certificate is
// self-signed.
//
// The serial number and the time come from a [draft], which is saved while approvals are pending, so that a later run
// of the command builds the bytes that were approved.
func (f *issueFlags) builder(
	issuer *x509.Certificate, request *x509.CertificateRequest, validFor time.Duration,
) (buildFunc, error) {
	template, err := f.template(request)
	if err != nil {
		return nil, err
	}
	hasPathLimit := issuer != nil && (issuer.MaxPathLen > 0 || issuer.MaxPathLenZero)
	// A new CA uses up one level of its issuer's path length, so it needs a limit that is lower than the issuer's.
	if f.ca && hasPathLimit && (f.pathLength < 0 || f.pathLength >= issuer.MaxPathLen) {
		return nil, cli.WithHint("specify a smaller --path-length, or omit --ca",
			fmt.Errorf("the issuer's certificate allows only %d CAs below it", issuer.MaxPathLen))
	}
	if issuer == nil && !f.ca {
		// RFC 5280, section 4.2.1.1, allows only a CA's self-signed certificate to omit the authority key ID.
		id := keyID(&x509.Certificate{RawSubjectPublicKeyInfo: request.RawSubjectPublicKeyInfo})
		template.SubjectKeyId, template.AuthorityKeyId = id, id
	}
	if f.predecessor != nil {
		// Certificates that the CA has already issued refer to this subject and key ID.
		template.RawSubject, template.SubjectKeyId = f.predecessor.RawSubject, keyID(f.predecessor)
	}

	return func(d draft, key crypto.Signer) ([]byte, error) {
		c, parent := *template, issuer
		c.SerialNumber, c.NotBefore, c.NotAfter = d.serial(), d.Time.Add(-clockSkew), d.Time.Add(validFor)
		if parent == nil {
			parent = &c
		} else if !bytes.Equal(request.RawSubjectPublicKeyInfo, parent.RawSubjectPublicKeyInfo) {
			// The issuer certifies a key other than its own, so the authority key ID must identify the issuer's key.
			// Package x509 omits that ID if the two subjects are equal or the issuer's certificate has no key ID.
			c.AuthorityKeyId = keyID(parent)
		}
		if c.NotAfter.After(parent.NotAfter) {
			return nil, cli.WithHint("specify a shorter --valid-for, or renew the issuer's certificate with --renew",
				fmt.Errorf("the certificate would expire at %s, after its issuer expires at %s",
					words.Time(c.NotAfter), words.Time(parent.NotAfter)))
		}
		return certs.Create(c, *parent, request.PublicKey, key)
	}, nil
}

// template returns the certificate template for request. Only the names are copied from the request, unless flags
// override them. Other requested extensions are ignored.
func (f *issueFlags) template(request *x509.CertificateRequest) (*x509.Certificate, error) {
	names, err := f.chooseNames(request)
	if err != nil {
		return nil, err
	}
	c := &x509.Certificate{
		RawSubject: names.subject, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature,
		CRLDistributionPoints: f.crlURLs,
	}
	if c.ExtraExtensions, err = names.extensions(); err != nil {
		return nil, err
	}
	if bytes.Equal(names.subject, emptySubject) && (f.ca || len(names.alternatives) == 0) {
		return nil, cli.WithHint("pass --subject. If the request has only names such as a UPN, pass --all-names",
			errors.New("the certificate request has no subject"))
	}

	for _, name := range f.purposes {
		c.ExtKeyUsage = append(c.ExtKeyUsage, purposes[name])
	}
	// TLS clients and code signers only sign, so RFC 5280, section 4.2.1.12, does not allow them to encipher keys.
	enciphers := len(f.purposes) == 0 || slices.Contains(f.purposes, "server") || slices.Contains(f.purposes, "email")
	if f.ca {
		c.IsCA, c.MaxPathLen, c.MaxPathLenZero = true, f.pathLength, f.pathLength == 0
		c.KeyUsage |= x509.KeyUsageCertSign | x509.KeyUsageCRLSign
	} else if _, isRSA := request.PublicKey.(*rsa.PublicKey); isRSA && enciphers {
		c.KeyUsage |= x509.KeyUsageKeyEncipherment
	}
	if len(f.permittedDNS) > 0 {
		constraints, err := f.nameConstraints(nil)
		if err != nil {
			return nil, err
		}
		c.ExtraExtensions = append(c.ExtraExtensions, constraints)
	}
	return c, nil
}
