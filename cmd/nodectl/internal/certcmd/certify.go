package certcmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// isKeyOf reports whether c certifies the signer's public key.
func (k *signer) isKeyOf(c *x509.Certificate) bool {
	return bytes.Equal(c.RawSubjectPublicKeyInfo, k.version.Public)
}

// certify signs the certificate that build creates, and calls write to store it in the file out. Before signing, it
// checks the certificate's content, that it satisfies the constraints of chain, and that out may be overwritten.
// chain is the issuer's chain, and is empty for a self-signed certificate.
func (k *signer) certify(
	ctx context.Context, a *cli.App, out string, chain certs.Chain, exempt exemptions,
	build buildFunc, write func(der []byte) error,
) (*x509.Certificate, error) {
	var next *x509.Certificate // the new certificate, without its signature
	checkBeforeSigning := func(tbs []byte) error {
		var err error
		if next, err = parseUnsigned(tbs); err != nil {
			return cli.WithHint("specify a different subject or alternative names",
				fmt.Errorf("the new certificate would be malformed: %w", err))
		}
		if err := checkContent(next, exempt); err != nil {
			return err
		}
		constraintWarnings, err := checkConstraints(next, chain)
		if err != nil {
			return err
		}
		overwriteWarnings, _, err := checkOverwrite(ctx, out, next, chain)
		printWarnings(a, append(constraintWarnings, overwriteWarnings...))
		return err
	}
	der, err := k.signDraft(ctx, a, out, crlBasis{}, build, checkBeforeSigning)
	if err != nil {
		return nil, err
	}

	// Check again, because the file may have changed during hours of waiting for approvals.
	_, privateKeys, err := checkOverwrite(ctx, out, next, chain)
	if err != nil {
		return nil, err
	}
	if err := k.record(ctx, a, api.KeySignedRequest{Certificate: der}); err != nil {
		return nil, err
	}
	if privateKeys != nil {
		if err := savePrivateKeys(a, out, privateKeys); err != nil {
			return nil, err
		}
	}
	if err := write(der); err != nil {
		return nil, err
	}
	removeDraft(out) // signDraft may have saved a draft next to out, for resuming the command after the approvals.
	return certs.ParseCertificate(der)
}

// savePrivateKeys writes the private keys found in out, which is about to be overwritten, to a separate file in the
// same directory. They are not copied into the new output, because a script may publish it. The file name includes a
// hash of the keys, so that saving the same keys again creates no further copy.
func savePrivateKeys(a *cli.App, out string, keys []byte) error {
	path, err := atomicfile.Resolve(out)
	if err == nil {
		path = fmt.Sprintf("%s.%.8x.key", path, sha256.Sum256(keys))
		err = atomicfile.Write(path, keys, 0o600)
	}
	if err != nil {
		return fmt.Errorf("refusing to overwrite %s: the private key in it cannot be saved: %w; "+
			"specify a different --out", out, err)
	}
	a.Infof("warning: overwriting %s; the private key that it contained is saved in %s", out, path)
	return nil
}

// checkOverwrite returns an error unless the certificate next may overwrite the file out. It protects against a wrong
// --out, such as a bundle of trusted roots. A file that is not empty must contain exactly one certificate, apart from
// those of the issuer's chain.
//
// Servers often store a certificate, its issuers and its private key in one file. Such a file is accepted if next
// renews its certificate, which here means that both have the same subject.
//
// checkOverwrite returns warnings about what will be lost, and the private keys as PEM, which the caller must save.
func checkOverwrite(
	ctx context.Context, out string, next *x509.Certificate, chain certs.Chain,
) (warnings []string, keys []byte, _ error) {
	isRenewed := func(c *x509.Certificate) bool { return bytes.Equal(c.RawSubject, next.RawSubject) }
	all, keys, err := readReplaceable(ctx, out, "certificate", certs.ParseCertificate, isRenewed)
	if err != nil || len(all) == 0 {
		return nil, nil, err
	}

	// Find the one certificate that next replaces. First disregard the CAs in the issuer's chain, and their issuers.
	// A certificate with next's subject and key always remains, even if it is one of those CAs.
	remaining := slices.DeleteFunc(slices.Clone(all), func(c *x509.Certificate) bool {
		return !certs.SameSubjectAndKey(c, next) && slices.ContainsFunc(chain, func(ca *x509.Certificate) bool {
			return certs.SameSubjectAndKey(c, ca) || certs.IsIssuerOf(c, ca)
		})
	})
	// The old certificate may be from a CA that is not in chain. Remove that CA's chain too: drop the last
	// certificate for as long as it is the issuer of the one before it.
	if len(remaining) > 1 && isRenewed(remaining[0]) {
		for last := len(remaining) - 1; last > 0 && certs.IsIssuerOf(remaining[last], remaining[last-1]); last-- {
			remaining = remaining[:last]
		}
	}
	if len(remaining) != 1 {
		return nil, nil, cli.WithHint("specify a different --out, or remove the file", fmt.Errorf(
			"refusing to overwrite %s: it contains only the issuer's chain, or several other certificates", out))
	}

	if len(all) > 1 {
		warnings = append(warnings, "overwriting "+out+" removes the issuers' certificates from that file; "+
			"append them again if a server reads its chain from there")
	}
	replaced := remaining[0]
	if !certs.SameSubjectAndKey(next, replaced) {
		warnings = append(warnings,
			"overwriting "+out+", whose certificate has a different subject or key: "+certs.Describe(replaced))
	} else if replaced.SerialNumber.Cmp(next.SerialNumber) != 0 && replaced.NotAfter.After(next.NotBefore) {
		// next renews a certificate whose validity overlaps its own.
		warnings = append(warnings, "overwriting "+out+", whose certificate has not expired "+certs.Details(replaced)+
			"; it is not revoked")
	}
	return warnings, keys, nil
}

// readReplaceable returns the certificates or requests in the output file out, or none if out is missing, empty or a
// stream. If isRenewed is non-nil and returns true for the first of them, the file may also contain private keys and
// their parameters, which are returned as PEM. Any other content, such as a CRL, is an error.
func readReplaceable[T x509.Certificate | x509.CertificateRequest](
	ctx context.Context, out, kind string, parse func(der []byte) (*T, error), isRenewed func(*T) bool,
) (all []*T, keys []byte, _ error) {
	if !isFileOutput(out) {
		return nil, nil, nil
	}
	content, err := usage.ReadFile(ctx, out, certs.MaxFile, "specify a different --out")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil, nil
	} else if err != nil || len(bytes.TrimSpace(content)) == 0 {
		return nil, nil, err
	}
	if found, err := parse(content); err == nil {
		return []*T{found}, nil, nil
	}

	// The file is not DER, so it must be PEM in which every block is recognised.
	beginLines := bytes.Count(content, []byte("-----BEGIN")) // this counts damaged blocks too
	file, err := textfile.Blocks(content)
	keyBlocks := 0
	for _, block := range file.Blocks {
		if found, err := parse(block.Bytes); err == nil {
			all = append(all, found)
		} else if strings.HasSuffix(block.Type, "PRIVATE KEY") || strings.HasSuffix(block.Type, " PARAMETERS") {
			keys = append(keys, pem.EncodeToMemory(block)...)
			keyBlocks++
		}
	}
	acceptedBlocks := len(all)
	if isRenewed != nil && len(all) > 0 && isRenewed(all[0]) {
		acceptedBlocks += keyBlocks
	}
	// Refuse the file unless it has at least one block, and all its blocks are intact and accepted.
	if err != nil || acceptedBlocks == 0 || acceptedBlocks < max(beginLines, len(file.Blocks)) {
		return nil, nil, cli.WithHint("specify a different --out",
			fmt.Errorf("refusing to overwrite %s: it contains something other than a %s (%s)",
				out, kind, cmp.Or(file.DescribeTypes(), "no PEM")))
	}
	return all, keys, nil
}
