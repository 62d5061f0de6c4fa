package nodecmd

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

const maxCertificateSize = 1 << 20

// readCertificate reads the API's certificate chain and private key from stdin, and sets api-cert and api-cert-key
// to the file in which install stores both.
func (s *setup) readCertificate(ctx context.Context, flags *pflag.FlagSet) error {
	const hint = "pipe in the certificate chain and its key: cat fullchain.pem privkey.pem | nodectl node setup ..."
	if flags.Changed("api-cert") || flags.Changed("api-cert-key") {
		return cli.Usage("--api-cert-stdin conflicts with --api-cert and --api-cert-key")
	}
	path, err := filepath.Abs(filepath.Join(filepath.Dir(s.configPath), "api.pem"))
	if err != nil {
		return err
	}
	if s.certificate, err = s.app.ReadIn(ctx, "-", maxCertificateSize, hint); err != nil {
		return err
	}
	if _, err := tls.X509KeyPair(s.certificate, s.certificate); err != nil {
		return cli.Hint(hint, fmt.Errorf("--api-cert-stdin: %w", err))
	}
	if stored, _ := os.ReadFile(path); len(stored) > 0 && !bytes.Equal(stored, s.certificate) {
		return cli.Hint("replace that file yourself: it is never overwritten",
			fmt.Errorf("%s exists with another certificate", path))
	}
	return errors.Join(flags.Set("api-cert", path), flags.Set("api-cert-key", path))
}

// checkWithCertificate runs check, which needs the certificate's file. A failure leaves no new private key behind.
func (s *setup) checkWithCertificate(ctx context.Context, seal sealPlan) error {
	if s.certificate == nil || !cli.Unwritten(s.cfg.APICert) {
		return s.check(ctx, seal)
	}
	if err := s.write(s.cfg.APICert, s.certificate, 0o600, true); err != nil {
		return err
	}
	err := s.check(ctx, seal)
	if err != nil {
		os.Remove(s.cfg.APICert)
	}
	return err
}
