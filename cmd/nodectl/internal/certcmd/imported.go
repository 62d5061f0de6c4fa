package certcmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// CheckCA returns an error unless c allows its key to sign both certificates and CRLs.
func CheckCA(c *x509.Certificate) error {
	switch {
	case !isCA(c):
		return fmt.Errorf("the key cannot issue certificates: the certificate of %s is not a CA certificate",
			certs.QuotedSubject(c))
	case !certs.IsCAWithUsage(c, x509.KeyUsageCRLSign):
		return fmt.Errorf("the key cannot revoke certificates: the certificate of %s is missing the key usage cRLSign",
			certs.QuotedSubject(c))
	}
	return nil
}

// PrintIssuerStatus prints that the imported key version ref can issue certificates, or returns an error that
// explains why they may not verify. It checks the stored chain, which can differ from the given chain if the version
// had one before the import.
func PrintIssuerStatus(ctx context.Context, s *cli.Session, ref string, given certs.Chain) error {
	_, chain, err := fetchChain(ctx, s, ref)
	if err != nil {
		return err
	}
	for _, c := range given {
		if !chain.Contains(c) {
			s.App.Infof("warning: %s keeps its existing chain, which does not include %s; "+
				"to replace the chain, run nodectl key certificate set",
				ref, certs.Describe(c))
		}
	}
	if last := chain[len(chain)-1]; !certs.IsIssuerOf(last, last) {
		s.App.Infof("warning: the chain is missing the issuer of %s, so that issuer's constraints cannot be checked; "+
			"store the complete chain with nodectl key certificate set", certs.QuotedSubject(last))
	}
	if err := errors.Join(append(chainProblems(chain), CheckCA(chain[0]))...); err != nil {
		return cli.WithHint("keep the key file. "+
			"If the certificate has expired, renew it with nodectl key certificate sign --renew. "+
			"Otherwise, store a valid chain with nodectl key certificate set",
			fmt.Errorf("%s was imported and its CRL was written, but what it signs may not verify: %w", ref, err))
	}
	expires, _ := chain.Expiry()
	s.App.Infof("%s can issue certificates as the CA %s, until %s",
		ref, certs.QuotedSubject(chain[0]), words.Time(expires))
	return nil
}
