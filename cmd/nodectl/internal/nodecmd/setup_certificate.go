package nodecmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"

	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/pki/certfile"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

const maxCertificateSize = 1 << 20

// readCertificate reads the API's certificate chain and private key from stdin into s.tlsFiles. It sets the flags
// api-cert and api-cert-key to the paths at which writeTLSFilesAndCheck will store them. The file names are those that
// the documented hook for certificate renewal uses.
func (s *setup) readCertificate(ctx context.Context, flags *pflag.FlagSet) error {
	const hint = "pipe in the certificate chain and its key: cat fullchain.pem privkey.pem | nodectl node setup ..."
	if flags.Changed("api-cert") || flags.Changed("api-cert-key") {
		return usage.Errorf("--api-cert-stdin conflicts with --api-cert and --api-cert-key")
	}
	dir, err := filepath.Abs(filepath.Dir(s.configPath))
	if err != nil {
		return err
	}
	input, err := s.app.ReadInput(ctx, "-", maxCertificateSize, hint)
	if err != nil {
		return err
	}
	parsed, err := textfile.Blocks(input)
	if err != nil {
		return cli.WithHint(hint, fmt.Errorf("--api-cert-stdin: %w", err))
	}

	chainPath, keyPath := filepath.Join(dir, "fullchain.pem"), filepath.Join(dir, "privkey.pem")
	s.tlsFiles = map[string][]byte{}
	for _, block := range parsed.Blocks {
		path := keyPath
		if block.Type == "CERTIFICATE" {
			path = chainPath
		}
		s.tlsFiles[path] = append(s.tlsFiles[path], pem.EncodeToMemory(block)...)
	}
	if _, err := tls.X509KeyPair(s.tlsFiles[chainPath], s.tlsFiles[keyPath]); err != nil {
		return cli.WithHint(hint, fmt.Errorf("--api-cert-stdin: %w", err))
	}

	for path, content := range s.tlsFiles {
		if stored, _ := os.ReadFile(path); len(stored) > 0 && !bytes.Equal(stored, content) {
			return cli.WithHint("to use the existing files, specify them with --api-cert and --api-cert-key",
				fmt.Errorf("%s already exists with different content, and will not be overwritten", path))
		}
	}
	return errors.Join(flags.Set("api-cert", chainPath), flags.Set("api-cert-key", keyPath))
}

// warnIfCertificateOmitsAddress warns if the API's certificate lists IP addresses, but not this node's. That is only a
// warning, because applications may connect by name or through a load balancer.
func (s *setup) warnIfCertificateOmitsAddress() {
	pair := certfile.Open(s.cfg.APICert, s.cfg.APICertKey).Current()
	if pair == nil || pair.Leaf == nil || len(pair.Leaf.IPAddresses) == 0 {
		return // run --check reports a certificate that cannot be loaded
	}
	// A listener on all interfaces is reached at the node's main address.
	for _, address := range []string{cmp.Or(s.cfg.TransitListen, s.cfg.APIListen), s.cfg.Advertise, s.cfg.Listen} {
		host, _, _ := net.SplitHostPort(address)
		ip := net.ParseIP(host)
		if host == "" || ip.IsUnspecified() {
			continue
		}
		if ip != nil && !slices.ContainsFunc(pair.Leaf.IPAddresses, ip.Equal) {
			s.app.Infof("warning: the certificate lists the addresses %v but not this node's, so applications that "+
				"connect to %s will reject it: replace %s and its key with a certificate that also lists that address",
				pair.Leaf.IPAddresses, ip, s.cfg.APICert)
		}
		return
	}
}

// writeTLSFilesAndCheck writes the missing TLS files and calls checkMachine, which needs them. On failure it removes
// the files that it wrote, so that no new private key is left behind.
func (s *setup) writeTLSFilesAndCheck(ctx context.Context, seal sealPlan) (err error) {
	for _, path := range slices.Sorted(maps.Keys(s.tlsFiles)) {
		if !cli.IsMissingOrEmpty(path) {
			continue
		}
		if err := s.createFile(path, s.tlsFiles[path], 0o600, true /* ownedByNode */); err != nil {
			return err
		}
		defer func() {
			if err != nil {
				os.Remove(path)
			}
		}()
	}
	return s.checkMachine(ctx, seal)
}
