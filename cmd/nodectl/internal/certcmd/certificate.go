// Package certcmd implements nodectl key certificate and nodectl key csr. These commands store certificate chains
// with keys, and sign certificates, certificate signing requests (CSRs) and certificate revocation lists (CRLs).
//
// Start with [Command], and with signFlags.run, which dispatches the kinds of signature. nodectl builds the
// to-be-signed (TBS) bytes locally, and the cluster signs and records them. If the key requires approvals, a draft file
// lets a later run of the command reproduce the approved bytes.
// An existing output file is checked before it is overwritten,
// so that a wrong --out does not destroy a private key or a revocation.
//
// A ref is a key reference: NAME for the newest version of a key, or NAME@2 for a specific version.
package certcmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Command returns the command group nodectl key certificate.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("certificate", "store, show, sign and revoke certificates",
		a.WithRequestIDFlag(setCommand(a)), showCommand(a), listCommand(a), a.WithApprovalFlags(signCommand(a)),
		a.WithApprovalFlags(rolloverCommand(a)), a.WithRequestIDFlag(removeCommand(a)))
}

func setCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "set NAME FILE...", Short: "store the certificate chain of a key", Args: cobra.MinimumNArgs(2),
		Long: `Stores a certificate and its issuers with the key version that it certifies, and
replaces that version's existing chain. To select a version, write NAME@2. The
files may be PEM or DER, with the certificates in any order. Certificates that do
not belong to the chain are reported and ignored. A chain can contain up to 10
certificates, and 32 KiB in total.

Issuers are chosen by signature, key ID and validity. A chain that may not
verify is stored with a warning. For a CA, the command also lists the stored
chains that still contain its previous certificate.`,
		Example: "  nodectl key certificate set web/www fullchain.pem\n  nodectl key certificate set web/www www.crt issuing-ca.crt",
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				all, err := ReadCertificates(ctx, a, args[1:]...)
				if err != nil {
					return err
				}
				ref, chain, err := chainFor(ctx, s, args[0], all)
				if err != nil {
					return err
				}
				var key api.Key
				if err := s.Call(ctx, api.KeyCertificateSet,
					api.KeyCertificateRequest{Key: ref, Chain: chain.DER()}, &key); err != nil {
					return err
				}

				expires, _ := chain.Expiry()
				if expires.Before(time.Now()) {
					a.Infof("warning: a certificate in the chain has expired, so verifiers may reject the chain: " +
						"renew that certificate, and store the chain again")
				}
				PrintChainWarnings(a, chain)
				warnOfStaleChains(ctx, s, chain[0])
				return a.ReportSuccess(key, "%s now has the certificate of %s and %s, valid until %s",
					ref, certs.QuotedSubject(chain[0]), words.Count(len(chain)-1, "issuer"), words.Time(expires))
			})
		},
	}
}

// PrintChainWarnings prints a warning for each reason why verifiers may reject chain.
func PrintChainWarnings(a *cli.App, chain certs.Chain) {
	for _, problem := range chainProblems(chain) {
		a.Infof("warning: the chain may not verify: %v; test it with openssl verify before you deploy it", problem)
	}
}

// chainProblems returns the problems that [certs.Chain.Problems] finds, and any violations of name constraints.
func chainProblems(chain certs.Chain) []error {
	problems := chain.Problems(time.Now())
	for i := 1; i < len(chain); i++ {
		if _, err := checkNameConstraints(chain[i], chain[:i]); err != nil {
			problems = append(problems, fmt.Errorf("the certificate of %s %w", certs.Describe(chain[i]), err))
		}
	}
	return problems
}

// ReadCertificates returns all certificates in the given PEM or DER files. The path "-" means stdin.
func ReadCertificates(ctx context.Context, a *cli.App, paths ...string) (all []*x509.Certificate, err error) {
	for _, path := range paths {
		found, err := readFile(ctx, a, path, "specify a file with certificates in PEM or DER", certs.Decode)
		if err != nil {
			return nil, err
		}
		all = append(all, found...)
	}
	return all, nil
}

// readFile reads and parses a file, or stdin if path is "-". It adds path and hint to a parse error.
func readFile[T any](
	ctx context.Context, a *cli.App, path, hint string, parse func([]byte) (T, error),
) (found T, err error) {
	content, err := a.ReadInput(ctx, path, certs.MaxFile, hint)
	if err != nil {
		return found, err
	}
	if found, err = parse(content); err != nil {
		err = cli.WithHint(hint, fmt.Errorf("%s: %w", path, err))
	}
	return found, err
}

// chainFor finds the newest version of a key that has a certificate in all, and returns the version's ref and its
// ordered chain. If ref specifies a version, only that version is considered. It prints a note for each certificate
// that is not part of the chain.
func chainFor(ctx context.Context, s *cli.Session, ref string, all []*x509.Certificate) (string, certs.Chain, error) {
	key, named, err := s.KeyVersion(ctx, ref)
	if err != nil {
		return "", nil, err
	}
	if named.Public == nil {
		return "", nil, errNotKeyPair(key)
	}

	if strings.Contains(ref, "@") {
		key.Versions = []api.KeyVersion{named}
	}
	for _, v := range slices.Backward(key.Versions) {
		var chain certs.Chain
		var others []*x509.Certificate
		if chain, others, err = certs.BuildChain(v.Public, all); err == nil {
			for _, c := range others {
				s.App.Infof("note: ignoring the certificate of %s, which is not in the chain %s",
					certs.QuotedSubject(c), certs.Details(c))
			}
			return fmt.Sprintf("%s@%d", key.Name, v.Number), chain, nil
		}
	}
	return "", nil, cli.WithHint(
		"compare the output of nodectl key public "+ref+" with that of openssl x509 -pubkey -noout -in FILE",
		fmt.Errorf("%s: %w", ref, err))
}

func errNotKeyPair(key api.Key) error {
	return cli.WithHint("specify an RSA, ECDSA or Ed25519 key",
		fmt.Errorf("key %s is of type %s: only a key pair can have a certificate", key.Name, key.Type))
}

func showCommand(a *cli.App) *cobra.Command {
	var asText bool
	c := &cobra.Command{
		Use: "show NAME", Short: "print the certificate chain of a key as PEM", Args: cobra.ExactArgs(1),
		Example: "  nodectl key certificate show web/www > fullchain.pem\n  nodectl key certificate show ca/root@1 --text",
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				found, chain, err := fetchChain(ctx, s, args[0])
				if err != nil {
					return err
				}
				if !asText && a.Output != "json" {
					_, err := a.Out.Write(certs.EncodePEM(found.Chain))
					return err
				}
				return a.PrintResult(found, func(w io.Writer) {
					for i, c := range chain {
						printTBS(w, fmt.Sprintf("certificate %d", i+1), c.RawTBSCertificate)
					}
				})
			})
		},
	}
	c.Flags().BoolVar(&asText, "text", false, "print each certificate as readable text instead of PEM")
	return c
}

// fetchChain fetches the stored chain of a key version, and checks that the chain is not empty and certifies that
// version's public key.
func fetchChain(ctx context.Context, s *cli.Session, ref string) (found api.Certificate, _ certs.Chain, err error) {
	if err := s.Call(ctx, api.KeyCertificateShow, api.KeyQuery{Key: ref}, &found); err != nil {
		return found, nil, err
	}
	var public api.PublicKey
	if err := s.Call(ctx, api.KeyPublic,
		api.KeyQuery{Key: fmt.Sprintf("%s@%d", found.Key, found.Version)}, &public); err != nil {
		return found, nil, err
	}
	chain, err := certs.ParseChain(public.Public, found.Chain)
	if err == nil && len(chain) == 0 {
		err = errors.New("the chain is empty")
	}
	if err != nil {
		return found, nil, cli.WithHint("store the correct chain with nodectl key certificate set",
			fmt.Errorf("invalid certificate chain for %s: %w", ref, err))
	}
	return found, chain, nil
}

// printTBS prints to-be-signed bytes in the decoded form that approvers see.
func printTBS(w io.Writer, label string, signed []byte) {
	d := tobesigned.Describe(signed)
	cli.Row(w, label, d.Title)
	for _, line := range d.Lines {
		cli.Row(w, "  "+line.Label, line.Text)
	}
}

func removeCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove NAME", Short: "remove the certificate chain of a key's newest version, or of NAME@2",
		Args:    cobra.ExactArgs(1),
		Example: "  nodectl key certificate remove web/www@1",
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			var key api.Key
			if err := a.Call(ctx, api.KeyCertificateSet,
				api.KeyCertificateRequest{Key: args[0], Chain: [][]byte{}}, &key); err != nil {
				return err
			}
			return a.ReportSuccess(key, "%s now has no stored certificate; nothing was revoked", args[0])
		},
	}
}
