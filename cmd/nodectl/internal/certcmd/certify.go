package certcmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/certs"
	"github.com/keycustodian/keycustodian/internal/textfile"
)

// holds reports whether a certificate is for this key.
func (k *signer) holds(c *x509.Certificate) bool {
	return bytes.Equal(c.RawSubjectPublicKeyInfo, k.version.Public)
}

// certify checks a certificate against the key's chain and the file out, signs it, and has write store it in out.
func (k *signer) certify(
	ctx context.Context, a *cli.App, out string, chain certs.Chain, build maker, write func(der []byte) error,
) (*x509.Certificate, error) {
	var next *x509.Certificate
	der, err := k.signDraft(ctx, a, out, build, func(signed []byte) error {
		warnings, err := checkLimits(signed, chain)
		if err != nil {
			return err
		}
		if next, err = parseUnsigned(signed); err != nil {
			return err
		}
		losses, err := checkReplaced(ctx, out, next, chain)
		(&holder{warnings: append(warnings, losses...)}).warn(a)
		return err
	})
	if err == nil { // approvals may have taken hours
		_, err = checkReplaced(ctx, out, next, chain)
	}
	if err == nil {
		err = write(der)
	}
	if err != nil {
		return nil, err
	}
	removeDraft(out)
	return certs.ParseCertificate(der)
}

// checkReplaced lets next replace a file with one certificate, which may have those of the issuer's chain beside it.
func checkReplaced(
	ctx context.Context, out string, next *x509.Certificate, chain certs.Chain,
) (warnings []string, _ error) {
	all, err := replaceable(ctx, out, "certificate", certs.ParseCertificate)
	if len(all) == 0 {
		return nil, err
	}
	own := slices.DeleteFunc(slices.Clone(all), func(c *x509.Certificate) bool {
		issuer := func(ca *x509.Certificate) bool { return certs.SameHolder(c, ca) || certs.Issued(c, ca) }
		return !certs.SameHolder(c, next) && slices.ContainsFunc(chain, issuer)
	})
	if len(own) != 1 {
		return nil, cli.Hint("give another --out, or remove the file",
			fmt.Errorf("%s is not replaced: it has only the issuer's chain, or several other certificates", out))
	}
	if len(all) > 1 {
		warnings = append(warnings, out+" is replaced without the issuers' certificates that it had")
	}
	if !certs.SameHolder(next, own[0]) {
		warnings = append(warnings, out+" is replaced, and had another name or key: "+certs.Identify(own[0]))
	} else if own[0].SerialNumber.Cmp(next.SerialNumber) != 0 && own[0].NotAfter.After(next.NotBefore) {
		warnings = append(warnings, out+" is replaced, and its certificate has not expired "+certs.Details(own[0]))
	}
	return warnings, nil
}

// replaceable returns the certificates or requests in an output file, or none if the file is missing or empty.
// It refuses any other content, such as a private key or a CRL.
func replaceable[T x509.Certificate | x509.CertificateRequest](
	ctx context.Context, out, kind string, parse func(der []byte) (*T, error),
) (all []*T, _ error) {
	if !takesDraft(out) {
		return nil, nil
	}
	content, err := cli.ReadFile(ctx, out, certs.MaxFile, "give another --out")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil || len(bytes.TrimSpace(content)) == 0 {
		return nil, err
	}
	if found, err := parse(content); err == nil {
		return []*T{found}, nil
	}
	begun := bytes.Count(content, []byte("-----BEGIN")) // this counts damaged blocks too
	file, err := textfile.Blocks(content)
	for _, block := range file.Blocks {
		if found, err := parse(block.Bytes); err == nil {
			all = append(all, found)
		}
	}
	if err != nil || len(all) < max(1, begun, len(file.Blocks)) {
		return nil, cli.Hint("give another --out",
			fmt.Errorf("%s is not replaced: it has something other than a %s (%s)",
				out, kind, cmp.Or(file.Types(), "no PEM")))
	}
	return all, nil
}
