package certcmd

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/crl"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Each certificate revocation list (CRL) is built from the revocations that the cluster has stored, any CRLs or OpenSSL
// index.txt databases that the user passes, and the --revoke arguments. This file collects and checks those inputs.

// crlFlags holds the flags that determine the content of a CRL.
type crlFlags struct {
	fromFiles, mergeFiles []string
	noRevocations         bool
	revokeArgs            []string // certificate files, names or serial numbers
	reason                string   // --revoke-reason
}

func (f *crlFlags) register(c *cobra.Command) {
	flags := c.Flags()
	flags.StringArrayVar(&f.fromFiles, "from", nil,
		"with --crl: `FILE` with a CRL or OpenSSL's index.txt of this CA, whose entries are added; repeatable")
	flags.StringArrayVar(&f.mergeFiles, "merge", nil, "with --crl: another `FILE` as for --from; repeatable")
	cli.RejectEmpty(c, "merge")
	flags.BoolVar(&f.noRevocations, "no-revocations", false,
		"with --crl: confirm that the CA has revoked nothing that the cluster has not recorded")
	flags.StringArrayVar(&f.revokeArgs, "revoke", nil,
		"with --crl: `CERTIFICATE` to revoke, as a file, a recorded name, or a serial number such as 0x1f; repeatable")
	flags.StringVar(&f.reason, "revoke-reason", "",
		"with --revoke: `REASON`, such as keyCompromise or superseded; removeFromCRL lifts a certificateHold")
}

// files returns the paths of --from and --merge. A script may pass an empty variable for its first CRL.
func (f *crlFlags) files() []string {
	return slices.DeleteFunc(slices.Concat(f.fromFiles, f.mergeFiles), func(path string) bool { return path == "" })
}

// signCRL signs the next CRL of key, whose chain is given, and writes it to out.
func (f *crlFlags) signCRL(
	ctx context.Context, a *cli.App, key *signer, chain certs.Chain, out string, validFor time.Duration,
) (err error) {
	r := &Revocations{issuer: chain[0], versions: key.key.Versions, out: out, noRevocations: f.noRevocations}
	if r.reason, err = crl.ParseReason(f.reason); err != nil {
		return usage.Errorf("--revoke-reason: %v", err)
	}
	if err := r.readInputs(ctx, a, f.files()); err != nil {
		return err
	}
	if r.revoked, err = resolveRevokeArgs(ctx, a, key, chain, f.revokeArgs); err != nil {
		return err
	}
	return r.sign(ctx, a, key, validFor)
}

// Revocations holds the inputs of a CA's next CRL.
type Revocations struct {
	issuer        *x509.Certificate
	versions      []api.KeyVersion // the versions of the CA's key, whose CRLs are also accepted as inputs; may be nil
	inputs        []*crl.List
	noRevocations bool
	revoked       []revokeTarget
	reason        crl.Reason
	out           string // where the new CRL will be written

	// These fields are set by merge.
	*crl.Builder
	oldOutput []byte // the content of the file out
}

// ReadRevocations reads and checks the CRLs and index.txt files of a CA that is being imported, and checks that the
// file out may be overwritten. Without files, the CA has revoked nothing. It does not contact a node.
func ReadRevocations(
	ctx context.Context, a *cli.App, issuer *x509.Certificate, files []string, out string,
) (*Revocations, error) {
	r := &Revocations{issuer: issuer, out: out, noRevocations: len(files) == 0}
	if err := r.readInputs(ctx, a, files); err != nil {
		return nil, err
	}
	return r, r.merge(ctx, r.inputs)
}

func (r *Revocations) readInputs(ctx context.Context, a *cli.App, files []string) error {
	for _, path := range files {
		found, err := r.readLists(ctx, a, path)
		if err != nil {
			return err
		}
		r.inputs = append(r.inputs, found...)
	}
	return nil
}

// mergeWithStored calls merge with the inputs and the stored revocations of key.
func (r *Revocations) mergeWithStored(ctx context.Context, key *signer, stored api.Revocations) error {
	// After a rollover, the new version continues the CRL of an earlier one.
	coversPast := func(l *crl.List) bool { return !l.OtherKey || r.versionOf(l) < key.version.Number }
	if !stored.Known && !r.noRevocations && !slices.ContainsFunc(r.inputs, coversPast) {
		return cli.WithHint("pass its last CRL or its index.txt with --from FILE, or else --no-revocations",
			fmt.Errorf("%s may have revoked certificates that the cluster has not recorded", key.ref()))
	}
	oldOutput, err := r.readOutput(ctx)
	if err != nil {
		return err
	}
	hasInputCRL := slices.ContainsFunc(r.inputs, func(l *crl.List) bool { return !isIndex(l) })
	if hasInputCRL || len(bytes.TrimSpace(oldOutput)) > 0 {
		stored.Extensions = nil // a CA can have CRLs of several scopes, and the file selects one
	}
	list, err := storedList(&stored, key.version.Number)
	if err != nil {
		return err
	}
	if len(list.Entries) == 0 && list.Number.Sign() == 0 {
		return r.merge(ctx, r.inputs)
	}
	return r.merge(ctx, slices.Concat(r.inputs, []*crl.List{list}))
}

// merge sets r.Builder to the union of lists, the CRL in the output file, and the new revocations.
func (r *Revocations) merge(ctx context.Context, lists []*crl.List) error {
	lists, warnings, err := r.addOutputCRL(ctx, slices.Clone(lists))
	if err != nil {
		return err
	}
	if r.Builder, err = crl.Merge(r.issuer, lists); err != nil {
		return cli.WithHint(
			"specify this CA's complete CRL or its index.txt, and use a separate --out for each CRL scope", err)
	}
	r.Warnings = append(r.Warnings, warnings...)
	wasRootRevoked := r.RevokesRoot(r.issuer)
	if wasRootRevoked {
		r.Warnings = append(r.Warnings, "the CRL lists its own root, "+certs.Describe(r.issuer))
	}

	for _, target := range r.revoked {
		if err := target.checkScope(r.Builder); err != nil {
			return err
		}
		if err := r.Revoke(target.serial, r.reason); err != nil {
			return cli.WithHint("issue a new certificate", err)
		}
	}
	if !wasRootRevoked && r.RevokesRoot(r.issuer) {
		return cli.WithHint("to give up a root, remove it from the verifiers",
			fmt.Errorf("refusing to revoke the CA's own root, %s", certs.Describe(r.issuer)))
	}
	return nil
}

// isIndex reports whether l was read from an index.txt rather than from a CRL.
func isIndex(l *crl.List) bool { return l.Raw == nil }

// readLists returns the lists in a file that belong to this CA. It skips the CRLs of other signers, and fails if no
// list remains or if one of those has this CA's name. An index.txt is unsigned, so it is accepted unless it appears to
// belong to the parent CA.
func (r *Revocations) readLists(ctx context.Context, a *cli.App, path string) (own []*crl.List, _ error) {
	const hint = "specify this key's latest CRL, in PEM or DER, or OpenSSL's index.txt"
	content, err := a.ReadInput(ctx, path, crl.MaxFile, hint)
	if err != nil {
		return nil, err
	}
	lists, err := crl.Read(content)
	if err != nil {
		return nil, cli.WithHint(hint, fmt.Errorf("%s: %w", path, err))
	}

	for i, l := range lists {
		// An index.txt lists the certificates that a CA has issued. If it lists this CA's own certificate, and
		// this CA is not a root, it is the parent's index.
		if !isSelfIssued(r.issuer) && l.HasIndexEntry(r.issuer) {
			return nil, cli.WithHint(hint,
				fmt.Errorf("%s is the index of the parent CA: it lists this CA's own certificate", path))
		} else if isIndex(l) {
			a.Infof("note: %s is an index.txt, which has no signature and no CRL number; "+
				"assuming that it belongs to this CA", path)
			a.Infof("note: the index's last revoked subjects are %+.100q", l.Subjects[max(0, len(l.Subjects)-5):])
		} else if err = r.checkAndMarkSigner(l); err != nil {
			if r.hasIssuerName(l) && len(l.Entries) > 0 {
				return nil, cli.WithHint(hint, fmt.Errorf("%s: %w", path, err))
			} else if len(lists) > 1 {
				a.Infof("note: %s: ignoring CRL %d: %v", path, i+1, err)
			}
			continue
		}
		own = append(own, l)
	}
	if own == nil { // every CRL was skipped, and err is the reason for the last one
		return nil, cli.WithHint(hint, fmt.Errorf("%s: %w", path, err))
	}
	return own, nil
}

// checkAndMarkSigner returns an error unless l was signed by the CA's key, or by another version of that key under
// the same CA name. In the second case it sets l.OtherKey.
func (r *Revocations) checkAndMarkSigner(l *crl.List) error {
	err := certs.CheckSignature(l.Raw, r.issuer.PublicKey)
	l.OtherKey = err != nil && r.hasIssuerName(l) && r.versionOf(l) != 0
	if err != nil && !l.OtherKey {
		return fmt.Errorf("the CRL was not signed by this key: %w; its issuer has the %s",
			err, certnames.Name{Kind: certnames.Directory, Value: string(l.Issuer)})
	}
	return nil
}

// versionOf returns the version of the CA's key that signed l, or 0 if none did.
func (r *Revocations) versionOf(l *crl.List) uint32 {
	for _, v := range r.versions {
		if public, err := cli.ParseSPKI(v.Public); err == nil && certs.CheckSignature(l.Raw, public) == nil {
			return v.Number
		}
	}
	return 0
}

func (r *Revocations) hasIssuerName(l *crl.List) bool {
	return certnames.EqualDN(l.Issuer, r.issuer.RawSubject)
}

// readOutput returns the current content of the output file, or nil if the output is a stream or does not exist.
func (r *Revocations) readOutput(ctx context.Context) ([]byte, error) {
	if !isFileOutput(r.out) {
		return nil, nil
	}
	content, err := usage.ReadFile(ctx, r.out, crl.MaxFile, "specify a different --out")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return content, err
}

// parseOldOutput returns the CRL in r.oldOutput, which must be a single CRL signed by this key version. As an
// exception, it returns nil, nil for an empty CRL with the same CA name from an unrelated key,
// because overwriting that CRL loses no revocation.
func (r *Revocations) parseOldOutput() (*crl.List, error) {
	lists, err := crl.Read(r.oldOutput)
	if err != nil {
		return nil, err
	}
	old := lists[0]
	if isIndex(old) || old.Bundled {
		return nil, errors.New("the file is not a single CRL")
	}
	if err := r.checkAndMarkSigner(old); err != nil {
		if r.hasIssuerName(old) && len(old.Entries) == 0 {
			return nil, nil
		}
		return nil, err
	}
	if old.OtherKey {
		return nil, fmt.Errorf("the file is the CRL of key version %d, whose certificates still need it; "+
			"to update it, sign with NAME@%[1]d", r.versionOf(old))
	}
	return old, nil
}

// addOutputCRL appends the CRL in the output file, if any, to lists, so that its number, times and extensions are
// merged too. Every serial number in that CRL must also be in lists or in r.revoked. If one is not, the inputs are
// missing a revocation, and addOutputCRL fails.
//
// It also records the file's content in r.oldOutput, and removes any draft file left by the run that wrote the CRL.
func (r *Revocations) addOutputCRL(
	ctx context.Context, lists []*crl.List,
) (_ []*crl.List, warnings []string, err error) {
	r.oldOutput, err = r.readOutput(ctx)
	if err != nil || len(bytes.TrimSpace(r.oldOutput)) == 0 {
		return lists, nil, err
	}
	old, err := r.parseOldOutput()
	if err != nil {
		return nil, nil, cli.WithHint("specify a different --out",
			fmt.Errorf("refusing to overwrite %s: %w", r.out, err))
	}
	if old == nil {
		return lists, []string{"overwriting " + r.out + ", an empty CRL of another key with the same CA name"}, nil
	}

	listed := map[string]bool{} // keyed by hexadecimal serial number
	for _, target := range r.revoked {
		listed[target.serial.Text(16)] = true
	}
	for _, l := range lists {
		for _, e := range l.Entries {
			listed[e.Serial.Text(16)] = true
		}
	}
	if slices.ContainsFunc(old.Entries, func(e crl.Entry) bool { return !listed[e.Serial.Text(16)] }) {
		return nil, nil, cli.WithHint(
			"pass --from "+words.ShellQuote(r.out)+" to keep them; if they are holds that were released, delete the file",
			fmt.Errorf("%s has revocations that would be missing from the new CRL", r.out))
	}

	if !r.hasIssuerName(old) {
		warnings = append(warnings, r.out+" was issued under a different CA name, whose certificates still need "+
			"their own CRL: sign one with that name's CA certificate (--issuer) and a separate --out")
	}
	removeCompletedDraft(ctx, r.out, old.Raw)
	// The output file is often an input too, and must be merged only once.
	lists = slices.DeleteFunc(lists, func(l *crl.List) bool { return bytes.Equal(l.Raw, old.Raw) })
	return append(lists, old), warnings, nil
}
