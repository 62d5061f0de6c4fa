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
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/crl"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// The cluster stores no revocations. Each certificate revocation list (CRL) is built from previous CRLs or OpenSSL's
// index.txt database, plus the --revoke arguments. This file collects and checks those inputs.

// crlFlags holds the flags that determine the content of a CRL.
type crlFlags struct {
	from       string        // the last --from: the file with the previous list
	allFrom    recordingFlag // every --from, to warn about those that are ignored
	mergeFiles []string      // --merge
	revokeArgs []string      // --revoke: certificate files or serial numbers
	reason     string        // --revoke-reason
	forImport  bool          // suppresses the warning about a first CRL, for which import-ca has its own flag
}

// A recordingFlag wraps a single-valued flag and records every value to which it is set.
type recordingFlag struct {
	pflag.Value
	values []string
}

func (r *recordingFlag) Set(value string) error {
	r.values = append(r.values, value)
	return r.Value.Set(value)
}

func (f *crlFlags) register(c *cobra.Command) {
	flags := c.Flags()
	flags.StringVar(&f.from, "from", "",
		"with --crl: `FILE` with the previous CRL or OpenSSL's index.txt, whose entries are carried over")
	from := flags.Lookup("from")
	f.allFrom.Value = from.Value
	from.Value = &f.allFrom
	flags.StringArrayVar(&f.mergeFiles, "merge", nil,
		"with --crl: `FILE` with another CRL or index.txt of this CA, whose entries are added; repeatable")
	cli.RejectEmpty(c, "merge")
	flags.StringArrayVar(&f.revokeArgs, "revoke", nil,
		"with --crl: `CERTIFICATE` to revoke, as a file or a hexadecimal serial number; repeatable")
	flags.StringVar(&f.reason, "revoke-reason", "",
		"with --revoke: `REASON`, such as keyCompromise or superseded; removeFromCRL lifts a certificateHold")
}

// Revocations holds the validated content of a CA's next CRL.
type Revocations struct {
	*crl.Builder
	issuer    *x509.Certificate
	versions  []api.KeyVersion // the versions of the CA's key
	inputs    []*crl.List      // the lists read from --from and --merge
	out       string           // where the new CRL will be written
	oldOutput []byte           // the content of the file out before signing
}

// ReadRevocations reads and merges CRLs and index.txt files, and checks that the file out may be overwritten. It does
// not contact a node.
func ReadRevocations(
	ctx context.Context, a *cli.App, issuer *x509.Certificate, files []string, out string,
) (*Revocations, error) {
	return (&crlFlags{mergeFiles: files, forImport: true}).read(ctx, a, certs.Chain{issuer}, nil, out)
}

// read merges the input lists, the CRL already in out and the --revoke arguments into the next CRL of chain[0].
// versions lists the versions of the CA's key, whose CRLs are also accepted as inputs, and may be nil.
func (f *crlFlags) read(
	ctx context.Context, a *cli.App, chain certs.Chain, versions []api.KeyVersion, out string,
) (*Revocations, error) {
	reason, err := crl.ParseReason(f.reason)
	if err != nil {
		return nil, cli.UsageErrorf("--revoke-reason: %v", err)
	}

	// Read the inputs.
	r := &Revocations{issuer: chain[0], versions: versions, out: out}
	for _, path := range f.allFrom.values {
		if path != "" && path != f.from && !slices.Contains(f.mergeFiles, path) {
			a.Infof("warning: only the last --from is read: pass --merge %s to keep that file's revocations",
				words.ShellQuote(path))
		}
	}
	for _, path := range append([]string{f.from}, f.mergeFiles...) {
		found, err := r.readLists(ctx, a, path)
		if err != nil {
			return nil, err
		}
		r.inputs = append(r.inputs, found...)
	}
	var revoked []*x509.Certificate
	for _, arg := range f.revokeArgs {
		found, err := resolveRevokeArg(ctx, a, arg, chain)
		if err != nil {
			return nil, err
		}
		revoked = append(revoked, found...)
	}

	// Merge the previous lists, and add the new revocations.
	lists, err := r.addOutputCRL(ctx, a, slices.Clone(r.inputs), revoked)
	if err != nil {
		return nil, err
	}
	if len(lists) == 0 && !f.forImport {
		a.Infof("warning: no previous CRL was specified, so earlier revocations are not included. " +
			"If this CA has already issued a CRL, sign again and pass --from FILE")
	}
	if r.Builder, err = crl.Merge(r.issuer, lists); err != nil {
		return nil, cli.WithHint(
			"specify this CA's complete CRL or its index.txt, and use a separate --out for each CRL scope", err)
	}
	for _, c := range revoked {
		isFromFile := c.Raw != nil // otherwise only the serial number is known
		if isFromFile && !r.Covers(c) {
			return nil, cli.WithHint(
				fmt.Sprintf("use the CRL that covers it, or pass --revoke=%#x to list it anyway", c.SerialNumber),
				fmt.Errorf("the issuing distribution point of this CRL excludes the certificate of %s",
					certs.QuotedSubject(c)))
		}
		if err := r.Revoke(c.SerialNumber, reason); err != nil {
			return nil, cli.WithHint("issue a new certificate", err)
		}
		if isFromFile {
			a.Infof("serial number %#x is the certificate of %s", c.SerialNumber, certs.QuotedSubject(c))
		}
	}

	if r.RevokesRoot(r.issuer) {
		a.Infof("warning: the CRL lists its own root, %s: the CA revokes itself; "+
			"do not publish this CRL unless you intend that", certs.Describe(r.issuer))
	}
	printWarnings(a, r.Warnings)
	return r, nil
}

// isIndex reports whether l was read from an index.txt rather than from a CRL.
func isIndex(l *crl.List) bool { return l.Raw == nil }

// readLists returns the lists in a file that belong to this CA. It skips the CRLs of other signers, and fails if no
// list remains. An index.txt (a list whose Raw is nil) is unsigned, so it is accepted unless it appears to belong to
// the parent CA.
func (r *Revocations) readLists(ctx context.Context, a *cli.App, path string) (own []*crl.List, _ error) {
	const hint = "specify this key's latest CRL, in PEM or DER, or OpenSSL's index.txt"
	if path == "" { // A script may pass an empty variable for the first CRL.
		return nil, nil
	}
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
			if len(lists) > 1 {
				a.Infof("warning: %s: ignoring CRL %d: %v; its revocations are not carried over. "+
					"This is harmless if that CRL belongs to another CA", path, i+1, err)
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

// warnOfOtherVersions warns about other versions of the key that have an unexpired certificate with the same CA name,
// but whose CRLs are not among the inputs. GnuTLS's certtool uses only the newest CRL of each CA name, so the new CRL
// would hide their revocations.
func (r *Revocations) warnOfOtherVersions(ctx context.Context, s *cli.Session, key *signer) {
	for _, v := range key.otherCertifiedVersions() {
		ref := fmt.Sprintf("%s@%d", key.key.Name, v.Number)
		_, chain, err := fetchChain(ctx, s, ref)
		signed := func(l *crl.List) bool { return certs.CheckSignature(l.Raw, chain[0].PublicKey) == nil }
		if err == nil && certnames.EqualDN(chain[0].RawSubject, r.issuer.RawSubject) &&
			time.Now().Before(chain[0].NotAfter) && !slices.ContainsFunc(r.inputs, signed) {
			s.App.Infof("warning: %s has the same CA name, and GnuTLS certtool uses only the newest CRL of each name. "+
				"It may therefore accept certificates that %[1]s revoked. "+
				"To prevent that, pass that version's CRL with --merge", ref)
		}
	}
}

// readOutput returns the current content of the output file, or nil if the output is a stream or does not exist.
func (r *Revocations) readOutput(ctx context.Context) ([]byte, error) {
	if !isFileOutput(r.out) {
		return nil, nil
	}
	content, err := cli.ReadFile(ctx, r.out, crl.MaxFile, "specify a different --out")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return content, err
}

// parseOldOutput returns the CRL in r.oldOutput, which must be a single CRL signed by this key version. As an
// exception, it prints a warning and returns nil, nil for an empty CRL with the same CA name from an unrelated key,
// because overwriting that CRL loses no revocation.
func (r *Revocations) parseOldOutput(a *cli.App) (*crl.List, error) {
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
			a.Infof("warning: overwriting %s, an empty CRL with the same CA name, although %v. "+
				"No revocation is lost", r.out, err)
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
// merged too. Every serial number in that CRL must also be in lists or revoked. If one is not, the user's inputs are
// missing a revocation, and addOutputCRL fails.
//
// It also records the file's content in r.oldOutput, and removes any draft file left by the run that wrote the CRL.
func (r *Revocations) addOutputCRL(
	ctx context.Context, a *cli.App, lists []*crl.List, revoked []*x509.Certificate,
) (_ []*crl.List, err error) {
	r.oldOutput, err = r.readOutput(ctx)
	if err != nil || len(bytes.TrimSpace(r.oldOutput)) == 0 {
		return lists, err
	}
	old, err := r.parseOldOutput(a)
	if err != nil {
		return nil, cli.WithHint("specify a different --out", fmt.Errorf("refusing to overwrite %s: %w", r.out, err))
	}
	if old == nil {
		return lists, nil
	}

	listed := map[string]bool{} // keyed by hexadecimal serial number
	for _, c := range revoked {
		listed[c.SerialNumber.Text(16)] = true
	}
	for _, l := range lists {
		for _, e := range l.Entries {
			listed[e.Serial.Text(16)] = true
		}
	}
	if slices.ContainsFunc(old.Entries, func(e crl.Entry) bool { return !listed[e.Serial.Text(16)] }) {
		return nil, cli.WithHint("pass --from "+words.ShellQuote(r.out)+" to keep them, or specify a different --out",
			fmt.Errorf("%s has revocations that would be missing from the new CRL", r.out))
	}

	if !r.hasIssuerName(old) {
		a.Infof("warning: %s was issued under a different CA name, whose certificates still need their own CRL: "+
			"sign one with that name's CA certificate (--issuer) and a separate --out", r.out)
	}
	removeCompletedDraft(ctx, r.out, old.Raw)
	// The output file is often an input too, and must be merged only once.
	lists = slices.DeleteFunc(lists, func(l *crl.List) bool { return bytes.Equal(l.Raw, old.Raw) })
	return append(lists, old), nil
}
