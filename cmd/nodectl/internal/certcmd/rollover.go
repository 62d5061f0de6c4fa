package certcmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
)

// A rollover moves a root CA to a new key, and writes these three files: the new root and two link certificates. In a
// link certificate, one root certifies the other's key, so that verifiers need to trust only one of the roots.
const newRootFile, newWithOldFile, oldWithNewFile = "new.crt", "new-with-old.crt", "old-with-new.crt"

// rolloverFlags holds the flags of nodectl key certificate rollover.
type rolloverFlags struct {
	nameFlags
	to, dir  string
	validFor time.Duration
}

func rolloverCommand(a *cli.App) *cobra.Command {
	var f rolloverFlags
	c := &cobra.Command{
		Use: "rollover NAME@VERSION --valid-for DURATION --dir DIR", Args: cobra.ExactArgs(1),
		Short: "move a root CA to a new key, with link certificates",
		Long: `Moves a root CA to the next version of its key, or to the key specified with --to.
If the next version is needed and does not exist, the command rotates the key. It
then writes three certificates:

  new.crt           the new root, which is also stored with the new key version
  new-with-old.crt  a link certificate for clients that trust only the old root
  old-with-new.crt  a link certificate for clients that trust only the new root

The link certificates expire no later than either root.

If the key needs approvals, the rotation and each certificate are approved separately.
To resume, run the same command again. It reuses existing files, and a new root that
is stored.`,
		Example: "  nodectl key certificate rollover ca/root@1 --valid-for 3650d --dir rollover",
		RunE: func(c *cobra.Command, args []string) error {
			if err := cmp.Or(cli.CheckKeyRef(args[0]), cli.CheckKeyRef(cmp.Or(f.to, args[0]))); err != nil {
				return err
			}
			if !strings.Contains(args[0], "@") || f.dir == "" || f.validFor < time.Minute {
				return usage.Errorf("rollover requires the old key version (such as ca/root@1), --dir, " +
					"and a --valid-for of at least 1 minute")
			}
			names, err := f.parse()
			if err != nil {
				return err
			}
			printWarnings(a, names.warnings)
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				return f.run(ctx, s, args[0], names.subject)
			})
		},
	}
	c.Flags().StringVar(&f.to, "to", "", "`NAME` or NAME@2 of the new key; by default the old key's next version")
	c.Flags().StringVar(&f.subject, "subject", "", "subject `NAME` of the new root; by default that of the old root")
	c.Flags().StringVar(&f.dir, "dir", "", "`DIR` for the three certificates")
	cli.SecondsVar(c.Flags(), &f.validFor, "valid-for", 0, "`DURATION` for which the new root is valid, such as 3650d")
	return c
}

// run performs or resumes the rollover from the key version ref. subject is the DER name of the new root, or nil to
// keep the existing name.
func (f *rolloverFlags) run(ctx context.Context, s *cli.Session, ref string, subject []byte) error {
	oldKey, oldRoot, err := findRoot(ctx, s, ref)
	if err != nil {
		return err
	} else if oldRoot == nil {
		return cli.WithHint("store its root certificate with nodectl key certificate set",
			fmt.Errorf("%s has no certificate", ref))
	}

	// The new key already exists if --to specifies it or the key was rotated, for example by an interrupted run.
	// That key may also have a stored root.
	var newKey *signer
	var newRoot *x509.Certificate
	newest := oldKey.key.Newest
	isBetween := func(v api.KeyVersion) bool { return oldKey.version.Number < v.Number && v.Number < newest }
	if f.to == "" && slices.ContainsFunc(oldKey.key.Versions, isBetween) {
		return usage.Errorf("%s has several later versions: specify the new one with --to", ref)
	} else if f.to != "" || newest > oldKey.version.Number {
		if newKey, newRoot, err = findRoot(ctx, s, cmp.Or(f.to, oldKey.key.Name)); err != nil {
			return err
		}
	}

	// Choose the new name, and check that the two roots can be linked.
	if subject == nil {
		subject = cmp.Or(newRoot, oldRoot).RawSubject
	}
	switch sameName := certnames.EqualDN(subject, oldRoot.RawSubject); {
	case newKey != nil && newKey.isKeyOf(oldRoot):
		return usage.Errorf("%s is the old key; to renew the root without changing its key, "+
			"use nodectl key certificate sign --renew", newKey.ref())
	case newRoot != nil && !certnames.EqualDN(subject, newRoot.RawSubject):
		return usage.Errorf("%s already has a root certificate whose subject differs from --subject: "+
			"omit --subject to use that root, or specify another key with --to", newKey.ref())
	case sameName && (len(oldRoot.SubjectKeyId) == 0 || (newRoot != nil && len(newRoot.SubjectKeyId) == 0)):
		return usage.Errorf("the old or new root has no key ID, so OpenSSL could not tell them apart: " +
			"specify a new name with --subject")
	case !sameName && (oldRoot.MaxPathLenZero || (newRoot != nil && newRoot.MaxPathLenZero)):
		return usage.Errorf("the new root must keep the subject of %s, because one of the roots has path length 0: "+
			"omit --subject. If the new key already has a root with another subject, choose a different key with --to",
			ref)
	}

	// Create whatever is missing: the new key, the new root, and then the two links.
	if err := os.MkdirAll(f.dir, 0o755); err != nil {
		return cli.WithHint("specify a different --dir", err)
	}
	if newKey == nil {
		if newKey, err = f.rotate(ctx, s, oldKey.key.Name); err != nil {
			return err
		}
	}
	storedRoot := newRoot
	if storedRoot == nil {
		// Until the new root is signed, a placeholder supplies its name and key.
		newRoot = &x509.Certificate{RawSubject: subject, RawSubjectPublicKeyInfo: newKey.version.Public}
		newRoot.PublicKey = newKey.public
	}
	// The new root is self-signed, and copies the extensions of the old root.
	newRoot, err = f.loadOrCreate(ctx, s.App, newRootFile, newKey, oldRoot, newRoot, newRoot)
	if err == nil && storedRoot == nil {
		err = storeSelfSigned(ctx, s, newKey, newRoot.Raw, keepExisting)
	}
	if err != nil {
		return err
	}
	// The old key certifies the new root's key, and then the new key certifies the old root's key.
	if _, err := f.loadOrCreate(ctx, s.App, newWithOldFile, oldKey, newRoot, newRoot, oldRoot); err != nil {
		return err
	}
	if _, err := f.loadOrCreate(ctx, s.App, oldWithNewFile, newKey, oldRoot, oldRoot, newRoot); err != nil {
		return err
	}

	if certnames.EqualDN(subject, oldRoot.RawSubject) && newKey.key.Name != oldKey.key.Name {
		s.App.Infof("warning: both roots have the same name, and GnuTLS certtool uses only the newest CRL of each " +
			"name. It may therefore accept revoked certificates. To prevent that, list each revoked serial number " +
			"in both CRLs")
	}
	return s.App.ReportSuccess(
		api.Certificate{Key: newKey.key.Name, Version: newKey.version.Number, Chain: [][]byte{newRoot.Raw}},
		"%s is the new root; its certificate and both link certificates are in %s. Continue to sign CRLs with %s "+
			"too, for the certificates that it issued", newKey.ref(), f.dir, ref)
}

// findRoot returns the signer for ref and its root certificate, which is nil if the version has no certificate. It
// fails if the version is not enabled, or if the certificate has expired or is not that of a root CA.
func findRoot(ctx context.Context, s *cli.Session, ref string) (*signer, *x509.Certificate, error) {
	key, err := findSigner(ctx, s, ref)
	if err == nil && key.version.State != api.VersionEnabled {
		err = cli.WithHint("both the old and the new key version must be enabled; see nodectl key show",
			fmt.Errorf("%s is %s", key.ref(), key.version.State))
	}
	if err != nil || key.version.Certificate == nil {
		return key, nil, err
	}
	_, chain, err := fetchChain(ctx, s, key.ref())
	switch {
	case err != nil:
		return nil, nil, err
	case !isCA(chain[0]) || !certs.IsIssuerOf(chain[0], chain[0]):
		err = cli.WithHint("an intermediate CA needs no rollover: rotate its key, and have its issuer sign a new CSR",
			fmt.Errorf("the certificate of %s is not that of a root CA", key.ref()))
	case time.Now().After(chain[0].NotAfter):
		err = cli.WithHint("renew it with nodectl key certificate sign --renew",
			fmt.Errorf("the root certificate of %s has expired", key.ref()))
	}
	return key, chain[0], err
}

// rotate creates the next version of the key. It fails if one of the output files exists: since the new version does
// not exist yet, that file must belong to another rollover.
func (f *rolloverFlags) rotate(ctx context.Context, s *cli.Session, name string) (*signer, error) {
	for _, file := range []string{newRootFile, newWithOldFile, oldWithNewFile} {
		if _, err := os.Stat(filepath.Join(f.dir, file)); err == nil {
			return nil, errOtherRollover(filepath.Join(f.dir, file))
		}
	}
	var key api.Key
	if err := s.Call(ctx, api.KeyRotate, api.KeyRequest{Key: name}, &key); err != nil {
		return nil, err
	}
	s.App.Infof("rotated: %s without a version now means %[1]s@%d", name, key.Newest)
	return findSigner(ctx, s, fmt.Sprintf("%s@%d", name, key.Newest))
}

func errOtherRollover(path string) error {
	return cli.WithHint("specify a different --dir",
		fmt.Errorf("refusing to overwrite %s: it is not from this rollover", path))
}

// loadOrCreate returns the certificate in one file of the rollover, and creates the file if it is missing. key signs
// the certificate, whose content comes from three others:
//
//   - original supplies the extensions.
//   - subject supplies the name and the public key.
//   - issuer is the root that belongs to key. The result is the new root if subject == issuer, and otherwise a link.
//
// An existing file must hold exactly one certificate, signed by key, with the name and public key of subject. If the
// cluster already stores the new root, that certificate is written to the file instead of being signed again.
func (f *rolloverFlags) loadOrCreate(
	ctx context.Context, a *cli.App, file string, key *signer, original, subject, issuer *x509.Certificate,
) (*x509.Certificate, error) {
	path := filepath.Join(f.dir, file)
	if _, err := os.Stat(path); err == nil {
		found, err := ReadCertificates(ctx, a, path)
		if err != nil || len(found) != 1 || certs.CheckSignature(found[0].Raw, key.public) != nil ||
			!bytes.Equal(found[0].RawSubjectPublicKeyInfo, subject.RawSubjectPublicKeyInfo) ||
			!certnames.EqualDN(found[0].RawSubject, subject.RawSubject) {
			return nil, errOtherRollover(path)
		}
		a.Infof("reusing %s: %s", path, certs.Describe(found[0]))
		removeDraft(path)
		return found[0], nil
	}

	if subject == issuer && subject.Raw != nil { // a stored root, not the placeholder
		a.Infof("note: %s keeps its existing root certificate: %s", key.ref(), certs.Describe(subject))
		return subject, a.WriteOutput(path, certs.EncodePEM([][]byte{subject.Raw}), 0o644)
	}

	// The last argument asks to keep the serial number of original. A link (subject == original) stands in for that
	// root in a chain, so it needs the same number if the certificates that the root has issued refer to it.
	r, err := newReissue(original, subject, issuer, subject == original && isReferencedBySerial(original))
	if err != nil {
		return nil, err
	}
	var chain certs.Chain
	if subject != issuer {
		chain, r.maxNotAfter = certs.Chain{issuer}, minTime(subject.NotAfter, issuer.NotAfter)
	}
	a.Infof("signing %s with %s", path, key.ref())
	// A rollover certifies only the keys of the two roots, which are both in the cluster.
	exempt := exemptions{existingCA: original, isClusterKey: func([]byte) bool { return true }}
	return key.certify(ctx, a, path, chain, exempt, r.builder(a, f.validFor), func(der []byte) error {
		return a.WriteOutput(path, certs.EncodePEM([][]byte{der}), 0o644)
	})
}
