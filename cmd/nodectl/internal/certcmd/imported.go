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

// CheckCA returns why a certificate's key cannot both issue and revoke.
func CheckCA(c *x509.Certificate) error {
	switch {
	case !isCA(c):
		return fmt.Errorf("issuing would not work: the certificate of %s is not that of a CA", certs.Name(c))
	case !certs.MaySign(c, x509.KeyUsageCRLSign):
		return fmt.Errorf("revoking would not work: the certificate of %s lacks the key usage cRLSign", certs.Name(c))
	}
	return nil
}

// ReportIssuing says whether the stored chain of a version lets it issue. That is not the given chain if the
// version had one before.
func ReportIssuing(ctx context.Context, s *cli.Session, ref string, given certs.Chain) error {
	_, chain, err := storedChain(ctx, s, ref)
	if err != nil {
		return err
	}
	for _, c := range given {
		if !chain.Has(c) {
			s.App.Say("warning: %s keeps its chain, which lacks %s; nodectl key certificate set replaces it",
				ref, certs.Identify(c))
		}
	}
	if last := chain[len(chain)-1]; !certs.Issued(last, last) {
		s.App.Say("warning: the chain lacks the issuer of %s, whose limits cannot be checked", certs.Name(last))
	}
	if err := errors.Join(append(faultsOf(chain), CheckCA(chain[0]))...); err != nil {
		return cli.Hint("keep the key file; renew the certificate with nodectl key certificate sign --renew, "+
			"or store a valid chain with nodectl key certificate set",
			fmt.Errorf("%s is imported and its CRL is written, but what it signs may not verify: %w", ref, err))
	}
	expires, _ := chain.Expiry()
	s.App.Say("issuing works: %s signs as the CA %s, until %s", ref, certs.Name(chain[0]), words.Time(expires))
	return nil
}
