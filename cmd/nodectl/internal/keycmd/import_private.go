package keycmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/certcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/keyread"
	"github.com/keycustodian/keycustodian/node/cluster/plainkey"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A privateImport holds the flags and the key material for an import of unwrapped keys. Such an import is a
// ceremony, in which the keys are encrypted to one node, and that node wraps them under the DKEK. The caller must
// call wipe when the keys are no longer needed.
type privateImport struct {
	node             string // the node that receives the keys; empty lets the cluster choose
	passphraseSource string // such as "prompt" or "file:PATH"
	encoding         string // of a symmetric key: one of keyread.Encodings, or empty
	ceremony         approvecmd.CeremonyFlags
	versions         []privateVersion    // in ascending order of version number
	certificates     []*x509.Certificate // certificates supplied separately from the key file
}

type privateVersion struct {
	plainkey.Key
	number uint32
	chain  certs.Chain
}

func (p *privateImport) register(c *cobra.Command, a *cli.App) {
	f := c.Flags()
	f.BoolVar(&a.Yes, "yes", false, "do not prompt before the DKEK is reconstructed on a node not selected with --node")
	f.StringVar(&p.passphraseSource, "import-passphrase", "prompt",
		"the passphrase of an encrypted file, "+cli.SourceHelp)
	f.StringVar(&p.node, "node", "",
		"`NODE` that receives and wraps the private key; by default one with a software device, or the node contacted")
	cli.RejectEmpty(c, "node")
	p.ceremony.Register(c)
	cli.AddNotLostFlag(c, &p.ceremony.NotLost)
}

// configureApproval applies the reason, expiry and waiting of the ceremony flags to the command's other requests that
// may need approvals.
func (p *privateImport) configureApproval(a *cli.App) {
	terms := p.ceremony.Terms()
	a.Approval.Reason, a.Approval.Expires = terms.Reason, time.Duration(terms.ExpiresSeconds)*time.Second
	a.Approval.Wait = !p.ceremony.NoWait
}

func (p *privateImport) wipe() {
	for _, v := range p.versions {
		plainkey.Wipe(v.Key)
	}
	p.versions = nil
}

// addFile parses the content of a key file, appends its keys to p.versions and prints a description of them. Most
// files hold one key, which becomes the version with the given number. An export from Vault instead has its own
// version numbers, and may hold several keys.
func (p *privateImport) addFile(
	ctx context.Context, a *cli.App, path string, content []byte, keyType string, number uint32,
) (hasVersionNumbers bool, err error) {
	options := keyread.Options{Type: hsm.KeyType(keyType), Passphrases: func() ([]string, error) {
		source, err := secret.ParseSource(p.passphraseSource, "passphrase of "+path)
		if err != nil {
			return nil, err
		}
		all, err := callerkey.FetchPassphrases(ctx, source)
		if err != nil && p.passphraseSource == "prompt" {
			return nil, cli.WithHint("enter the passphrase on a terminal, or pass --import-passphrase file:PATH", err)
		}
		return all, err
	}}
	options.Encoding = keyread.Encoding(p.encoding)
	// Await runs the parser in a goroutine, so that a cancellation does not have to wait for it.
	file, err := secret.Await(ctx, func() (*keyread.File, error) { return keyread.Read(content, options) })
	if err != nil {
		return false, withReadHint(fmt.Errorf("%s: %w", path, err))
	}

	hasVersionNumbers = file.Versions != nil
	for i, key := range file.Keys {
		if hasVersionNumbers {
			number = file.Versions[i]
		}
		p.versions = append(p.versions, privateVersion{Key: key, number: number})
	}
	last := &p.versions[len(p.versions)-1]
	if last.Type != p.versions[0].Type {
		return false, usage.Errorf("all versions must have the same key type: %s has %s, but the first file has %s",
			path, last.Type, p.versions[0].Type)
	}

	summary := "a key"
	if hasVersionNumbers {
		summary = words.Count(len(file.Keys), "version")
	}
	a.Infof("%s: %s of type %s, in %s", path, summary, last.Type, file.Format)
	for _, warning := range file.Warnings {
		a.Infof("warning: %s: %s", path, warning)
	}
	last.chain = extractChain(a, path, last.Public, append(file.Certificates, p.certificates...))
	return hasVersionNumbers, nil
}

// withReadHint adds a hint to the error from parsing a key file, unless the error already has one.
func withReadHint(err error) error {
	switch {
	case hints.Has(err):
		return err
	case errors.Is(err, plainkey.ErrUnsupported):
		return cli.WithHint(unsupportedHint, err)
	case errors.Is(err, keyread.ErrPassphrase):
		return cli.WithHint("check the passphrase; use --import-passphrase to select its source", err)
	}
	return cli.WithHint("nothing was sent; nodectl key import --help lists the formats", err)
}

// extractChain selects the certificate chain of a public key from all, and prints a note for each certificate that
// it omits.
func extractChain(a *cli.App, path string, public []byte, all []*x509.Certificate) certs.Chain {
	chain, others, err := certs.BuildChain(public, all)
	if err != nil {
		others = all
	}
	for _, c := range others {
		a.Infof("note: %s: the certificate of %s is not in the key's chain, and is left out %s",
			path, certs.QuotedSubject(c), certs.Details(c))
	}
	if len(chain) > 0 {
		certcmd.PrintChainWarnings(a, chain)
	}
	return chain
}

// run imports the versions that the cluster does not have yet, stores their certificate chains, and calls
// onImported. If the ceremony is still awaiting approvals, run prints its ID and returns without calling
// onImported.
func (p *privateImport) run(
	ctx context.Context, s *cli.Session, request api.KeyImportRequest, onImported func(*cli.App, api.Key) error,
) error {
	keyType := p.versions[0].Type
	q := operator.KeyImport{NoWait: p.ceremony.NoWait, Request: api.PrivateImportRequest{
		Name: request.Name, KeySettings: request.KeySettings, Node: p.node, CeremonyTerms: p.ceremony.Terms(),
	}}
	for _, v := range p.versions {
		q.Versions = append(q.Versions, operator.PrivateVersion{Number: v.number, Key: v.Private, Chain: v.chain})
	}

	key, pending, err := p.ceremony.Operator(s).ImportKey(ctx, q)
	switch {
	case hints.Has(err): // the error already has a hint
		return err
	case err != nil:
		if keyType.Legacy() {
			err = hints.WrapIfCode(api.CodeNotAllowed, legacyHint(string(keyType), ""), err)
		}
		return hints.WrapIfCode(api.CodeExists, existsHint, err)
	case pending != nil:
		s.App.Infof("the node will import the keys once the ceremony is approved; " +
			"then run this command again to complete the remaining steps")
		return s.App.PrintCeremony(*pending)
	}
	s.App.Infof("the key is imported; anyone with a copy of the key file still has the key")
	return onImported(s.App, key)
}
