package certcmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/crl"
	"github.com/keycustodian/keycustodian/node/api"
)

// serialPattern matches a serial number whose spelling shows that it is hexadecimal, such as 0x1f2e, 1F:2E, Windows's
// "1f 2e" or OpenSSL's serial=1F2E. The first group is the prefix, including any sign. The digits are in the second
// group, or in the third if they are separated.
var serialPattern = regexp.MustCompile(
	`^(?:(serial=-?|-?0[xX])([[:xdigit:]]{1,42})|([[:xdigit:]]{2}(?:[: ][[:xdigit:]]{2}){1,20}))$`)

// parseSerial parses a serial number that matches serialPattern.
func parseSerial(text string) (_ *big.Int, ok bool) {
	parts := serialPattern.FindStringSubmatch(strings.Trim(text, " \u200e")) // Windows copies a direction mark too
	if parts == nil {
		return nil, false
	}
	serial, _ := new(big.Int).SetString(strings.NewReplacer(":", "", " ", "").Replace(parts[2]+parts[3]), 16)
	if strings.Contains(parts[1], "-") {
		serial.Neg(serial)
	}
	return serial, true
}

// A revokeTarget is a certificate that an argument of --revoke identifies.
type revokeTarget struct {
	serial      *big.Int
	certificate *x509.Certificate // nil unless the argument is a file
	isExplicit  bool              // the argument is the serial number, as matched by serialPattern
}

// checkScope returns an error unless the CRL of b is known to apply to the certificate, because verifiers would ignore
// the entry. The cluster's records do not show which CRLs apply. An explicit serial number is always accepted.
func (t revokeTarget) checkScope(b *crl.Builder) error {
	switch {
	case t.isExplicit || !b.HasScope():
		return nil
	case t.certificate == nil:
		return cli.WithHint(fmt.Sprintf("pass the certificate's file, or --revoke=%#x to list it anyway", t.serial),
			fmt.Errorf("this CRL covers only some certificates, and may exclude serial number %#x", t.serial))
	case !b.Covers(t.certificate):
		return cli.WithHint(fmt.Sprintf("use the CRL that covers it, or pass --revoke=%#x to list it anyway", t.serial),
			fmt.Errorf("the issuing distribution point of this CRL excludes the certificate of %s",
				certs.QuotedSubject(t.certificate)))
	}
	return nil
}

// resolveRevokeArgs returns the certificates that the arguments of --revoke identify. Each argument is an existing
// file, or else a hexadecimal serial number, or else it must match a record of key. chain is the certificate of key,
// followed by those of its issuers.
func resolveRevokeArgs(
	ctx context.Context, a *cli.App, key *signer, chain certs.Chain, args []string,
) (revoked []revokeTarget, _ error) {
	fetchRecords := sync.OnceValues(func() ([]api.IssuedCertificate, error) {
		return fetchIssued(ctx, key.call, key.ref())
	})
	for _, arg := range args {
		if _, err := os.Lstat(arg); err == nil || arg == "-" {
			found, err := readIssued(ctx, a, arg, chain)
			if err != nil {
				return nil, err
			}
			for _, c := range found {
				a.Infof("serial number %#x is the certificate of %s", c.SerialNumber, certs.QuotedSubject(c))
				revoked = append(revoked, revokeTarget{serial: c.SerialNumber, certificate: c})
			}
			continue
		}
		records, err := fetchRecords()
		if err != nil {
			return nil, err
		}
		serial, err := resolveSerial(a, key, records, arg)
		if err != nil {
			return nil, err
		}
		spelt, isSpelt := parseSerial(arg)
		revoked = append(revoked, revokeTarget{serial: serial, isExplicit: isSpelt && spelt.Cmp(serial) == 0})
	}
	return revoked, nil
}

// resolveSerial returns the serial number that arg spells in hexadecimal, or that of the one record that it matches.
// Expired certificates match only if no other does.
func resolveSerial(a *cli.App, key *signer, records []api.IssuedCertificate, arg string) (*big.Int, error) {
	spelt, isSpelt := parseSerial(arg)
	var matches []api.IssuedCertificate
	for _, r := range records {
		serial, ok := parseSerial(r.Serial)
		// A name such as a MAC address can look like a serial number.
		if ok && ((isSpelt && serial.Cmp(spelt) == 0) || matchesRecord(arg, serial, r)) {
			matches = append(matches, r)
		}
	}
	if unexpired := slices.DeleteFunc(slices.Clone(matches), hasExpired); len(unexpired) > 0 {
		matches = unexpired
	}

	listCommand := "nodectl key certificate list " + key.key.Name
	switch {
	case len(matches) == 0 && isSpelt:
		if i := slices.IndexFunc(records, func(r api.IssuedCertificate) bool { return isMistyped(spelt, r) }); i >= 0 {
			return nil, cli.WithHint("correct the number, or pass the certificate's file",
				fmt.Errorf("--revoke %#x is not recorded, but resembles %.64s", spelt, records[i].Serial))
		}
		a.Infof("note: %s has no record of a certificate with the serial number %#x", key.key.Name, spelt)
		return spelt, nil
	case len(matches) == 0:
		return nil, cli.WithHint("see "+listCommand+"; write any other serial number in hexadecimal, after 0x",
			fmt.Errorf("--revoke %.200q: there is no such file, and %s has recorded no certificate with that name "+
				"or serial number", arg, key.key.Name))
	case len(matches) > 1:
		return nil, cli.WithHint("pass each serial number that you want to revoke: see "+listCommand,
			fmt.Errorf("--revoke %.200q matches %d certificates", arg, len(matches)))
	}
	match := matches[0]
	// Verifiers such as OpenSSL check a certificate only against the CRL of the version that issued it.
	isIssuer := func(v api.KeyVersion) bool { return v.Number == match.Version && v.State == api.VersionEnabled }
	if match.Version != key.version.Number && slices.ContainsFunc(key.key.Versions, isIssuer) {
		return nil, cli.WithHint(fmt.Sprintf("sign with %s@%d", key.key.Name, match.Version),
			fmt.Errorf("--revoke %.200q: that certificate was issued by version %d", arg, match.Version))
	}
	serial, _ := parseSerial(match.Serial)
	a.Infof("serial number %#x is the certificate of %.200q", serial, match.Subject)
	return serial, nil
}

// isMistyped reports whether serial begins or ends like the random serial number of r, which is no coincidence.
func isMistyped(serial *big.Int, r api.IssuedCertificate) bool {
	const randomDigits, comparedDigits = 32, 12
	typed, recorded := serial.Text(16), strings.TrimPrefix(r.Serial, "0x")
	return len(recorded) == randomDigits && (strings.HasPrefix(typed, recorded[:comparedDigits]) ||
		strings.HasSuffix(typed, recorded[randomDigits-comparedDigits:]))
}

// matchesRecord reports whether arg is the subject or a name of r, or its serial number in either base.
func matchesRecord(arg string, serial *big.Int, r api.IssuedCertificate) bool {
	isArg := func(text string) bool { return text != "" && strings.EqualFold(text, arg) }
	isSerial := arg == serial.String() || (arg != "" && strings.EqualFold(strings.TrimLeft(arg, "0"), serial.Text(16)))
	return isSerial || isArg(r.Subject) || slices.ContainsFunc(r.Names, isArg)
}

// readIssued returns the certificates to revoke from the file at path. If the file has more than one certificate, those
// of the CA's own chain are skipped. The CA, chain[0], must have issued each of the others. If a signature algorithm is
// unsupported, only the issuer name is checked.
func readIssued(ctx context.Context, a *cli.App, path string, chain certs.Chain) (issued []*x509.Certificate, _ error) {
	found, err := ReadCertificates(ctx, a, path)
	if err != nil {
		return nil, err
	}

	// Extend the CA's chain with the renewals and further issuers that the file contains.
	// The outer loop also visits the certificates that are appended.
	issuer, caChain := chain[0], slices.Clone(chain)
	for i := 0; i < len(caChain); i++ {
		for _, c := range found {
			if !caChain.Contains(c) && (certs.SameSubjectAndKey(c, caChain[i]) || certs.IsIssuerOf(c, caChain[i])) {
				caChain = append(caChain, c)
			}
		}
	}

	for _, c := range found {
		// A file such as fullchain.pem includes the CA's own chain, which the user does not intend to revoke.
		if caChain.Contains(c) && len(found) > 1 {
			a.Infof("warning: %s: not revoking the certificate of %s, which is in the CA's own chain",
				path, certs.QuotedSubject(c))
			continue
		}
		if !certnames.EqualDN(c.RawIssuer, issuer.RawSubject) {
			return nil, cli.WithHint("revoke it with the key of the CA that issued it",
				fmt.Errorf("%s: the certificate of %s was issued by a different CA", path, certs.QuotedSubject(c)))
		}
		if err := certs.CheckSignature(c.Raw, issuer.PublicKey); errors.Is(err, certs.ErrUnsupportedAlgorithm) {
			a.Infof("warning: %s: the certificate of %s names this CA as its issuer, but cannot be verified: %v; "+
				"assuming that this CA issued it", path, certs.QuotedSubject(c), err)
		} else if err != nil {
			return nil, cli.WithHint(fmt.Sprintf("use the key that issued it, such as NAME@1 after a rollover. "+
				"If you are sure that it belongs in this key's CRL, pass --revoke=%#x", c.SerialNumber),
				fmt.Errorf("%s: the certificate of %s does not verify with this key: %w",
					path, certs.QuotedSubject(c), err))
		}
		issued = append(issued, c)
	}
	if issued == nil {
		return nil, cli.WithHint("specify a certificate that this CA has issued, or a serial number",
			fmt.Errorf("nothing to revoke: %s contains only the CA's own chain", path))
	}
	return issued, nil
}
