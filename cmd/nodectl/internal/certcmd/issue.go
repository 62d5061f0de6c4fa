package certcmd

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/words"
)

// earlier is how long before it is made a certificate or CRL begins, for clocks that are behind.
const earlier = time.Minute

var (
	alternativeNames = asn1.ObjectIdentifier{2, 5, 29, 17}
	emptySubject     = []byte{0x30, 0}

	purposes = map[string]x509.ExtKeyUsage{
		"server": x509.ExtKeyUsageServerAuth, "client": x509.ExtKeyUsageClientAuth, "code": x509.ExtKeyUsageCodeSigning,
		"email": x509.ExtKeyUsageEmailProtection,
	}
	issuingFlags = []string{"subject", "dns", "ip", "email", "uri", "ca", "path-length", "permit-dns", "for", "crl-url"}
)

// issuing has the flags that say what is in a certificate.
type issuing struct {
	names
	ca                           bool
	pathLength                   int
	permitted, purposes, crlURLs []string
}

func (f *issuing) add(c *cobra.Command) {
	f.names.add(c)
	flags := c.Flags()
	flags.BoolVar(&f.ca, "ca", false, "the certificate may sign certificates and CRLs")
	flags.IntVar(&f.pathLength, "path-length", -1, "with --ca: how `MANY` CAs may be below it; -1 is any number")
	flags.StringSliceVar(&f.permitted, "permit-dns", nil, "with --ca: `DOMAINS` to which it is confined")
	flags.StringSliceVar(&f.purposes, "for", nil, "`PURPOSES` to which the certificate is confined: "+purposeNames())
	flags.StringArrayVar(&f.crlURLs, "crl-url", nil, "`URL` of the issuer's CRL; again for more")
}

func purposeNames() string { return strings.Join(slices.Sorted(maps.Keys(purposes)), ", ") }

func (f *issuing) validate(c *cobra.Command, self bool) error {
	switch {
	case !f.ca && (c.Flags().Changed("path-length") || len(f.permitted) > 0):
		return cli.Usage("--path-length and --permit-dns go with --ca")
	case f.pathLength < -1:
		return cli.Usage("--path-length is 0 or more")
	case self && f.subject == "":
		return cli.Usage("--self wants --subject")
	}
	for _, name := range f.purposes {
		if _, known := purposes[name]; !known {
			return cli.Usage("--for %.40q: want %s", name, purposeNames())
		}
	}
	for _, domain := range f.permitted {
		if !hostName.MatchString(strings.TrimPrefix(domain, ".")) || strings.Contains(domain, "*") {
			return cli.Usage("--permit-dns %.80q is no domain: example.org includes all names below it", domain)
		}
	}
	for _, text := range f.crlURLs {
		if u, err := url.Parse(text); err != nil || !u.IsAbs() {
			return cli.Usage("--crl-url %.80q is no URL", text)
		}
	}
	_, err := f.parse()
	return err
}

// maker returns how the certificate for a request is made. Without an issuer it is self-signed.
func (f *issuing) maker(issuer *x509.Certificate, request *x509.CertificateRequest, validFor time.Duration) (maker, error) {
	template, err := f.template(request)
	if err != nil {
		return nil, err
	}
	if issuer != nil && f.ca && (issuer.MaxPathLen > 0 || issuer.MaxPathLenZero) && (f.pathLength < 0 || f.pathLength >= issuer.MaxPathLen) {
		return nil, cli.Hint("give a smaller --path-length, or make no CA",
			fmt.Errorf("the issuer's certificate allows only %d CAs below it", issuer.MaxPathLen))
	}
	for _, name := range template.DNSNames {
		if issuer != nil && (len(issuer.PermittedDNSDomains) > 0 && !within(name, issuer.PermittedDNSDomains) || within(name, issuer.ExcludedDNSDomains)) {
			return nil, cli.Hint("give other names with --dns", fmt.Errorf("the issuer's certificate does not permit the name %.100q", name))
		}
	}
	return func(d draft, key crypto.Signer) ([]byte, error) {
		c, parent := *template, issuer
		c.SerialNumber, c.NotBefore, c.NotAfter = d.serial(), d.Time.Add(-earlier), d.Time.Add(validFor)
		if parent == nil {
			parent = &c
		}
		if c.NotAfter.After(parent.NotAfter) {
			return nil, cli.Hint("give a shorter --valid-for, or renew the issuer's certificate",
				fmt.Errorf("the certificate would end at %s, and its issuer's ends at %s", words.Time(c.NotAfter),
					words.Time(parent.NotAfter)))
		}
		return x509.CreateCertificate(rand.Reader, &c, parent, request.PublicKey, key)
	}, nil
}

// within reports whether a name meets one of these name constraints (RFC 5280, 4.2.1.10).
func within(name string, domains []string) bool {
	return slices.ContainsFunc(domains, func(domain string) bool {
		below := strings.HasSuffix(strings.ToLower(name), "."+strings.ToLower(strings.TrimPrefix(domain, ".")))
		return domain == "" || below || strings.EqualFold(name, domain)
	})
}

// template takes the names of a request that no flag replaces, and nothing else of it.
func (f *issuing) template(request *x509.CertificateRequest) (*x509.Certificate, error) {
	given, err := f.parse()
	if err != nil {
		return nil, err
	}
	subject, alternatives := request.RawSubject, request
	if f.subject != "" {
		subject = given.RawSubject
	}
	if f.hasAlternatives() {
		alternatives = given
	}
	c := &x509.Certificate{
		RawSubject: subject, DNSNames: alternatives.DNSNames, IPAddresses: alternatives.IPAddresses, EmailAddresses: alternatives.EmailAddresses,
		URIs: alternatives.URIs, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature, CRLDistributionPoints: f.crlURLs,
	}
	if bytes.Equal(subject, emptySubject) && (f.ca || len(c.DNSNames)+len(c.IPAddresses)+len(c.EmailAddresses)+len(c.URIs) == 0) {
		return nil, cli.Hint("give --subject", errors.New("the request has no subject"))
	}
	for _, name := range f.purposes {
		c.ExtKeyUsage = append(c.ExtKeyUsage, purposes[name])
	}
	if _, isRSA := request.PublicKey.(*rsa.PublicKey); f.ca {
		c.IsCA, c.MaxPathLen, c.MaxPathLenZero = true, f.pathLength, f.pathLength == 0
		c.KeyUsage |= x509.KeyUsageCertSign | x509.KeyUsageCRLSign
		c.PermittedDNSDomains, c.PermittedDNSDomainsCritical = f.permitted, len(f.permitted) > 0
	} else if isRSA {
		c.KeyUsage |= x509.KeyUsageKeyEncipherment
	}
	return c, nil
}
