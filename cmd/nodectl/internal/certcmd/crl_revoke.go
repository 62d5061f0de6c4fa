package certcmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
)

// serialPattern matches a hexadecimal serial number such as 1f2e, 0x1f2e, 1F:2E, Windows's "1f 2e" or OpenSSL's
// serial=1F2E. The first group is the prefix, including any sign, and the second is the digits.
var serialPattern = regexp.MustCompile(
	`^(serial=-?|-?0x)?([0-9A-Fa-f]{1,40}|[0-9A-Fa-f]{2}([: ][0-9A-Fa-f]{2}){1,20})$`)

// minDecimalDigits is the length from which a number without a letter is almost certainly decimal: fewer than one in a
// million random hexadecimal numbers of that length has none.
const minDecimalDigits = 30

// resolveRevokeArg returns the certificates that an argument of --revoke identifies. The argument is a file or a
// serial number, and an existing file takes precedence. For a serial number, the result has only SerialNumber set.
// chain is the certificate of the revoking CA, followed by those of its issuers.
func resolveRevokeArg(ctx context.Context, a *cli.App, arg string, chain certs.Chain) ([]*x509.Certificate, error) {
	if _, err := os.Lstat(arg); err == nil {
		return readIssued(ctx, a, arg, chain)
	}
	number := strings.Trim(arg, " \u200e") // Windows copies an invisible direction mark with a serial number
	decimal, mayBeDecimal := new(big.Int).SetString(number, 10)
	if mayBeDecimal && len(number) >= minDecimalDigits {
		return nil, cli.WithHint(
			fmt.Sprintf("pass --revoke=%#x if it is decimal, or put 0x in front of it if it is hexadecimal", decimal),
			fmt.Errorf("the serial number %s appears to be decimal, but --revoke requires hexadecimal", number))
	}
	parts := serialPattern.FindStringSubmatch(number)
	if parts == nil {
		return readIssued(ctx, a, arg, chain)
	}
	prefix, digits := parts[1], parts[2]
	serial, _ := new(big.Int).SetString(strings.NewReplacer(":", "", " ", "").Replace(digits), 16)
	if strings.Contains(prefix, "-") {
		serial.Neg(serial)
	}

	// A short bare number may be a file name without its extension: db01 is valid hexadecimal, but the user may mean
	// db01.crt. Reject the argument if it starts with a letter from a to f, and the first certificate in a file ARG.*
	// has a different serial number. Any other short bare number is accepted with a warning.
	const minUnambiguousDigits = 8
	if prefix == "" && !strings.ContainsAny(digits, ": ") && len(digits) < minUnambiguousDigits {
		startsWithLowerCase := digits[0] >= 'a'
		similar, _ := filepath.Glob(arg + ".*")
		for _, path := range similar {
			found, err := ReadCertificates(ctx, a, path)
			if err == nil && startsWithLowerCase && found[0].SerialNumber.Cmp(serial) != 0 {
				return nil, cli.WithHint("specify "+path+", or write 0x"+arg+" if you mean a serial number",
					fmt.Errorf("there is no file %s", arg))
			}
		}
		a.Infof("warning: there is no file %s, so it is read as the hexadecimal serial number %#x. "+
			"If you meant a file, do not publish this CRL", arg, serial)
	}
	if mayBeDecimal && decimal.Cmp(serial) != 0 {
		a.Infof("warning: the serial number %s is read as hexadecimal. If it is decimal, as step and cfssl print it, "+
			"this CRL does not revoke the certificate: pass --revoke=%#x instead", number, decimal)
	}
	return []*x509.Certificate{{SerialNumber: serial}}, nil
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
				"If you are sure that it belongs in this CRL, pass --revoke=%#x to skip this check", c.SerialNumber),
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
