package certcmd

import (
	"bytes"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A constraintCheck checks one constraint of a CA's certificate against the certificates below it, where below[0] is
// the new certificate. The warning and the error have no grammatical subject: the caller prefixes them with a
// description of ca.
type constraintCheck func(ca *x509.Certificate, below certs.Chain) (warning string, err error)

var constraintChecks = []struct {
	check constraintCheck
	hint  string
}{
	{checkIsCA, "use a CA certificate, which is one that was issued with --ca"},
	{checkValidity, "renew that certificate, and store the new chain with nodectl key certificate set"},
	{checkPathLength, "issue a certificate that is not a CA, or sign with a CA that is nearer to the root"},
	{checkNameConstraints, "specify permitted names with --dns, --ip, --email, --uri or --subject; " +
		"the CN is checked as a host name if there is no DNS name"},
	{checkPurposes, "specify other purposes with --for, or sign with another CA"},
	{check: checkUnsupported},
}

// checkConstraints checks the new certificate c against the constraints of each certificate in its issuer's chain. It
// returns an error if c cannot verify under that chain. A self-signed certificate is not constrained.
func checkConstraints(c *x509.Certificate, chain certs.Chain) (warnings []string, err error) {
	if len(chain) == 0 {
		return nil, nil
	}
	if isSelfIssued(c) && bytes.Equal(c.RawSubjectPublicKeyInfo, chain[0].RawSubjectPublicKeyInfo) {
		return nil, nil
	}

	below := certs.Chain{c}
	for i, ca := range chain {
		caDescription := "the issuer's certificate"
		if i > 0 {
			caDescription = "in the issuer's chain, the certificate of " + certs.QuotedSubject(ca)
		}
		for _, constraint := range constraintChecks {
			if warning, err := constraint.check(ca, below); err != nil {
				if i > 0 {
					constraint.hint += ". If verifiers trust a lower CA directly, " +
						"pass a chain that ends at that CA with --issuer FILE"
				}
				return nil, cli.WithHint(constraint.hint, fmt.Errorf("%s %w", caDescription, err))
			} else if warning != "" {
				warnings = append(warnings, caDescription+" "+warning)
			}
		}
		below = append(below, ca)
	}
	return warnings, nil
}

// parseUnsigned parses a TBSCertificate by wrapping it in a certificate with an empty signature.
func parseUnsigned(tbs []byte) (*x509.Certificate, error) {
	var start struct {
		Version           int `asn1:"optional,explicit,tag:0"`
		Serial, Algorithm asn1.RawValue
	}
	if _, err := asn1.Unmarshal(tbs, &start); err != nil {
		return nil, err
	}
	signature := asn1.RawValue{Tag: asn1.TagBitString, Bytes: []byte{0}}
	der, err := asn1.Marshal([]asn1.RawValue{{FullBytes: tbs}, start.Algorithm, signature})
	if err != nil {
		return nil, err
	}
	return certs.ParseCertificate(der)
}

// isSelfIssued reports whether the subject of c equals its issuer. That is true of roots, and of a certificate in
// which one key of a CA certifies another key of the same CA.
func isSelfIssued(c *x509.Certificate) bool { return certnames.EqualDN(c.RawSubject, c.RawIssuer) }

// checkIsCA checks that ca may sign certificates. Unlike the field IsCA, isCA also accepts some roots that have no
// basic constraints, as OpenSSL does.
func checkIsCA(ca *x509.Certificate, _ certs.Chain) (string, error) {
	if !isCA(ca) {
		return "", errors.New("does not allow its key to sign certificates")
	} else if !ca.IsCA && ca.Version >= 3 {
		return "has no basic constraints extension, which some verifiers require: " +
			"test the new certificate before you deploy it", nil
	}
	return "", nil
}

// checkValidity compares the validity periods. Disjoint periods are an error only for the direct issuer: higher in
// the chain, verifiers may have a renewed certificate or trust another root.
func checkValidity(ca *x509.Certificate, below certs.Chain) (string, error) {
	from, until := words.Time(ca.NotBefore), words.Time(ca.NotAfter)
	switch c := below[0]; {
	case ca.NotAfter.Before(c.NotBefore) || ca.NotBefore.After(c.NotAfter):
		err := fmt.Errorf("is valid only from %s until %s", from, until)
		if len(below) > 1 {
			return err.Error() + ": verifiers need a renewed certificate or another chain", nil
		}
		return "", err
	case ca.NotBefore.After(time.Now()):
		return fmt.Sprintf("is not valid yet: the new certificate can verify only from %s until %s", from, until), nil
	case ca.NotAfter.Before(c.NotAfter):
		return "expires at " + until + ": the new certificate verifies only until then. " +
			"Renew the CA's certificate before that time", nil
	}
	return "", nil
}

// checkPathLength enforces the path length constraint of ca. The new certificate counts too if it is a CA, because
// nothing that it issues would verify beyond the limit. Self-issued certificates do not count.
func checkPathLength(ca *x509.Certificate, below certs.Chain) (string, error) {
	if ca.MaxPathLen <= 0 && !ca.MaxPathLenZero {
		return "", nil // no constraint: in package x509, a MaxPathLen of 0 counts only with MaxPathLenZero
	}
	left := ca.MaxPathLen
	for _, c := range below {
		if c.IsCA && !isSelfIssued(c) {
			left--
		}
	}
	if left < 0 {
		return "", fmt.Errorf("allows only %s below it", words.Count(ca.MaxPathLen, "CA"))
	}
	// Warn if the new CA's own path length is unlimited (negative), or longer than ca leaves for it.
	if c := below[0]; c.IsCA && (c.MaxPathLen < 0 || c.MaxPathLen > left) {
		return fmt.Sprintf("limits the new CA's path length to %d: "+
			"verifiers will reject chains with more CAs below the new one", left), nil
	}
	return "", nil
}

// checkNameConstraints checks the names in the certificates below ca against its permitted and excluded names.
// Self-issued CA certificates are exempt.
func checkNameConstraints(ca *x509.Certificate, below certs.Chain) (string, error) {
	at := slices.IndexFunc(ca.Extensions, func(e pkix.Extension) bool {
		return e.Id.Equal(certnames.OIDNameConstraints)
	})
	if at < 0 {
		return "", nil
	}
	var all []certnames.Name
	for _, c := range below {
		if c.IsCA && isSelfIssued(c) {
			continue
		}
		own, err := certnames.ConstrainedNames(c)
		if err != nil {
			return "", fmt.Errorf("has name constraints, and %s cannot meet them: %w", certs.QuotedSubject(c), err)
		}
		all = append(all, own...)
	}
	return certnames.CheckConstraints(all, ca.Extensions[at].Value)
}

// checkPurposes treats a CA's extended key usage as a constraint on all certificates below it, as OpenSSL and Go do.
// It returns an error if none of the new certificate's purposes remains, and a warning if ca merely omits some.
func checkPurposes(ca *x509.Certificate, below certs.Chain) (string, error) {
	// A CA can certify its OCSP responder without having the OCSP signing purpose itself.
	const anyPurpose, ocspSigning = "2.5.29.37.0", "1.3.6.1.5.5.7.3.9"
	remaining := purposesOf(below[0])
	excludedBy := func(issuer *x509.Certificate) func(string) bool {
		allowed := purposesOf(issuer) // empty if the issuer is unrestricted
		return func(p string) bool { return len(allowed) > 0 && !slices.Contains(allowed, p) && p != ocspSigning }
	}
	if !slices.ContainsFunc(remaining, excludedBy(ca)) {
		return "", nil
	}

	// ca omits a purpose, so at least a warning is due. To decide on an error, remove the purposes that each issuer
	// up to ca excludes. An issuer removes nothing if either it or the new certificate lists anyPurpose.
	for _, issuer := range slices.Concat(below[1:], certs.Chain{ca}) {
		if !slices.Contains(remaining, anyPurpose) && !slices.Contains(purposesOf(issuer), anyPurpose) {
			remaining = slices.DeleteFunc(remaining, excludedBy(issuer))
		}
	}
	if len(remaining) == 0 {
		return "", errors.New("has an extended key usage that excludes all purposes of the new certificate")
	}
	return "has an extended key usage that does not include every purpose of the new certificate, " +
		"so verifiers may reject the new certificate for the missing purposes. " +
		"If you need those, sign with another CA", nil
}

func purposesOf(c *x509.Certificate) (oids []string) {
	for _, usage := range c.ExtKeyUsage {
		oids = append(oids, usage.OID().String())
	}
	for _, oid := range c.UnknownExtKeyUsage {
		oids = append(oids, oid.String())
	}
	return oids
}

// checkUnsupported warns about critical extensions and policy constraints that this package does not evaluate.
func checkUnsupported(ca *x509.Certificate, _ certs.Chain) (string, error) {
	var unknown []string
	for _, oid := range ca.UnhandledCriticalExtensions {
		if !oid.Equal(certnames.OIDNameConstraints) && !oid.Equal(certnames.OIDSubjectAltName) {
			unknown = append(unknown, "the critical extension "+oid.String())
		}
	}
	if ca.RequireExplicitPolicy > 0 || ca.RequireExplicitPolicyZero {
		unknown = append(unknown, "policy constraints")
	}
	if len(unknown) == 0 {
		return "", nil
	}
	return "has restrictions that nodectl cannot check: " + strings.Join(unknown, ", ") +
		"; test the new certificate with your verifiers before you deploy it", nil
}
