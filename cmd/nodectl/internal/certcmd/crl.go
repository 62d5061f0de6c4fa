package certcmd

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"math/big"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/certs"
)

// revoking has the flags that say what is in a CRL.
type revoking struct {
	former  string
	revoked []string
}

func (f *revoking) add(c *cobra.Command) {
	c.Flags().StringVar(&f.former, "from", "", "with --crl: `FILE` with the former list, whose entries stay")
	c.Flags().StringArrayVar(&f.revoked, "revoke", nil, "with --crl: a `CERTIFICATE`, by its file or its serial number in hexadecimal; again for more")
}

// maker returns how the CRL is made. Its number is its time in seconds, or follows that of the former list.
func (f *revoking) maker(ctx context.Context, a *cli.App, issuer *x509.Certificate, validFor time.Duration) (maker, error) {
	former, err := f.formerList(ctx, a, issuer)
	if err != nil {
		return nil, err
	}
	var serials []*big.Int
	for _, which := range f.revoked {
		serial, err := serialOf(ctx, a, which, issuer)
		if err != nil {
			return nil, err
		}
		serials = append(serials, serial)
	}
	return func(d draft, key crypto.Signer) ([]byte, error) {
		list := &x509.RevocationList{Number: big.NewInt(d.Time.Unix()), ThisUpdate: d.Time.Add(-earlier), NextUpdate: d.Time.Add(validFor)}
		if former.Number != nil && former.Number.Cmp(list.Number) >= 0 {
			list.Number.Add(former.Number, big.NewInt(1))
		}
		entries := slices.Clone(former.RevokedCertificateEntries)
		for _, serial := range serials {
			if !slices.ContainsFunc(entries, func(e x509.RevocationListEntry) bool { return e.SerialNumber.Cmp(serial) == 0 }) {
				entries = append(entries, x509.RevocationListEntry{SerialNumber: serial, RevocationTime: list.ThisUpdate})
			}
		}
		list.RevokedCertificateEntries = entries
		by := *issuer
		by.KeyUsage |= x509.KeyUsageCRLSign // a certificate without that extension may do all
		return x509.CreateRevocationList(rand.Reader, list, &by, key)
	}, nil
}

// keepsEntries refuses to overwrite a CRL of this issuer that has entries, if no former list is named.
func (f *revoking) keepsEntries(ctx context.Context, a *cli.App, issuer *x509.Certificate, out string) error {
	if f.former != "" || !takesDraft(out) {
		return nil
	}
	if list, err := (&revoking{former: out}).formerList(ctx, a, issuer); err == nil && len(list.RevokedCertificateEntries) > 0 {
		return cli.Hint("give --from "+out+" to keep them, or another --out", fmt.Errorf("%s has revocations that the new list would lack", out))
	}
	return nil
}

func (f *revoking) formerList(ctx context.Context, a *cli.App, issuer *x509.Certificate) (*x509.RevocationList, error) {
	if f.former == "" {
		return new(x509.RevocationList), nil
	}
	return readFile(ctx, a, f.former, "give the last CRL of this key, in PEM or DER", func(content []byte) (*x509.RevocationList, error) {
		list, err := certs.ReadCRL(content)
		if err != nil {
			return nil, err
		}
		if err := issuer.CheckSignature(list.SignatureAlgorithm, list.RawTBSRevocationList, list.Signature); err != nil {
			return nil, fmt.Errorf("this key has not signed it: %w", err)
		}
		return list, nil
	})
}

var serialNumber = regexp.MustCompile(`^(serial=|0x)?([0-9A-Fa-f]{1,40}|[0-9A-Fa-f]{2}(:[0-9A-Fa-f]{2}){1,20})$`)

// serialOf reads the serial number of a certificate that an issuer has made. which is its file, or the number itself.
func serialOf(ctx context.Context, a *cli.App, which string, issuer *x509.Certificate) (*big.Int, error) {
	if _, err := os.Stat(which); err != nil && serialNumber.MatchString(which) {
		serial, _ := new(big.Int).SetString(strings.ReplaceAll(serialNumber.FindStringSubmatch(which)[2], ":", ""), 16)
		return serial, nil
	}
	found, err := readCertificates(ctx, a, which)
	if err != nil {
		return nil, err
	}
	if c := found[0]; !bytes.Equal(c.RawIssuer, issuer.RawSubject) {
		return nil, cli.Hint("its own issuer revokes it", fmt.Errorf("%s: the certificate of %s is from another issuer", which, certs.Name(c)))
	}
	return found[0].SerialNumber, nil
}
