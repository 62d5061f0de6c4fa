package certcmd

import (
	"bytes"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
)

// exemptions identifies what [checkContent] accepts although it is invalid or weak, because an existing CA could
// otherwise be neither renewed nor replaced.
type exemptions struct {
	// existingCA is the previous certificate of the CA that is being certified, if any. Its subject cannot be
	// corrected, because the certificates that it has issued refer to it.
	existingCA *x509.Certificate

	// isClusterKey reports whether the cluster has the key with this SubjectPublicKeyInfo. If that key is weak, the
	// operators have already accepted it, with the policy and --legacy.
	isClusterKey func(public []byte) bool
}

// checkContent returns an error if c has an invalid name or a weak key, or is a server certificate without a host.
// c is the finished certificate before it is signed, so the check covers flags, requests and copied certificates alike.
func checkContent(c *x509.Certificate, exempt exemptions) error {
	const hint = "specify valid names with --subject, --dns, --ip, --email or --uri, " +
		"which require --csr or --self"
	alternatives, err := certnames.ParseSANs(c.Extensions)
	if err != nil {
		return cli.WithHint(hint, err)
	}
	names := identity{subject: c.RawSubject, alternatives: alternatives}
	if ca := exempt.existingCA; ca != nil && bytes.Equal(ca.RawSubject, c.RawSubject) {
		names.subject = nil
	}
	if err := names.validate(); err != nil {
		return cli.WithHint(hint, err)
	}
	if isServer(c) && !names.hasHost() {
		return cli.WithHint("issue it with --dns or --ip, or for another purpose",
			errors.New("a server certificate requires a host name or an IP address, and its CN is not a host name"))
	}

	if weakType := weakKeyType(c); weakType != "" && !exempt.isClusterKey(c.RawSubjectPublicKeyInfo) {
		return cli.WithHint("ask for a request with a new key, such as ECDSA P-256 or RSA of at least 2048 bits",
			fmt.Errorf("refusing to certify a weak key of type %s that is not in the cluster", weakType))
	}
	return nil
}

// isServer reports whether c is explicitly for a TLS server. In a CA's certificate, that purpose is only a constraint.
func isServer(c *x509.Certificate) bool {
	return !isCA(c) && slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
}

// weakKeyType returns the type of the key in c if it is weak, and otherwise "".
func weakKeyType(c *x509.Certificate) string {
	if t := keytype.FromPublicKey(c.PublicKey); t.Legacy {
		return t.Name
	}
	// An RSA key from elsewhere may have a size for which the cluster has no type.
	if key, ok := c.PublicKey.(*rsa.PublicKey); ok && key.N.BitLen() < keytype.ByName("rsa-2048").Bits {
		return fmt.Sprintf("rsa-%d", key.N.BitLen())
	}
	return ""
}
