package keycmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/certcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// caImport holds the flags of "nodectl key import-ca", which imports a certificate authority (CA).
type caImport struct {
	private                           privateImport // imports the CA's private key, and holds it until wiped
	settings                          keySettings
	certificateFiles, revocationFiles []string
	noRevocations                     bool
	validFor                          time.Duration
	out                               string
}

func keyImportCA(a *cli.App) *cobra.Command {
	var f caImport
	c := &cobra.Command{
		Use:   "import-ca NAME FILE (--revocations FILE | --no-revocations) --valid-for DURATION --out FILE",
		Short: "import a CA: its key, certificates and revocations",
		Long: `Imports a CA's private key as nodectl key import does, stores its certificate chain,
and signs a new CRL that lists its revocations. All files are checked before anything
is changed. Keep the key file until the command reports that issuing and revoking work.

Publish the new CRL. The cluster stores its revocations, and every later CRL has them.

If NAME has an approval rule, the import and the CRL each require approval. To resume
after an interruption or after --no-wait, run the same command again.`,
		Example: `  nodectl key import-ca ca/root root.p12 --revocations old.crl --valid-for 180d --out root.crl
  nodectl key import-ca ca/vpn ca.key --certificate ca.crt --revocations index.txt --valid-for 30d --out vpn.crl`,
		Args: cobra.ExactArgs(2),
		RunE: func(c *cobra.Command, args []string) error { return f.run(c, a, args[0], args[1]) },
	}
	flags := c.Flags()
	flags.StringArrayVar(&f.certificateFiles, "certificate", nil,
		"`FILE` with the CA's certificate or its issuers, if they are not in the key file; repeatable")
	flags.StringArrayVar(&f.revocationFiles, "revocations", nil,
		"`FILE` with the CA's last CRL, or openssl's index.txt; repeatable")
	cli.RejectEmpty(c, "revocations")
	flags.BoolVar(&f.noRevocations, "no-revocations", false, "confirm that the CA has never revoked a certificate")
	cli.SecondsVar(flags, &f.validFor, "valid-for", 0, "`DURATION` for which the new CRL is valid, such as 180d")
	flags.StringVar(&f.out, "out", "", "`FILE` for the new CRL")
	cli.MarkOutputFlags(c, "out")
	f.private.register(c, a)
	f.settings.register(c)
	return a.WithApprovalProgress(c)
}

// validate checks the flags and the key's name, and returns the import request that they describe.
func (f *caImport) validate(name string) (request api.KeyImportRequest, err error) {
	request = api.KeyImportRequest{Name: name, Version: 1}
	if request.KeySettings, err = f.settings.parse(); err != nil {
		return request, err
	}
	bothOrNeither := f.noRevocations == (len(f.revocationFiles) > 0)
	switch {
	case bothOrNeither || slices.Contains(f.revocationFiles, ""):
		return request, usage.Errorf(
			"specify either --revocations with the CA's last CRL or its index.txt, or --no-revocations")
	case f.validFor < time.Minute || f.out == "" || f.out == "-":
		return request, usage.Errorf("the new CRL requires --out FILE and --valid-for DURATION; " +
			"the duration must be at least one minute")
	case len(request.Usage) > 0 && !slices.Contains(request.Usage, api.VerbSign):
		return request, usage.Errorf("the --usage of a CA's key must include sign")
	}
	if err := CheckKeyName(name); err != nil {
		return request, err
	}
	return request, f.private.ceremony.Validate()
}

// readKey reads the private key into f.private and returns its certificate chain, which must be that of a CA.
func (f *caImport) readKey(
	ctx context.Context, a *cli.App, request api.KeyImportRequest, path string,
) (_ certs.Chain, err error) {
	if f.private.certificates, err = certcmd.ReadCertificates(ctx, a, f.certificateFiles...); err != nil {
		return nil, err
	}
	if _, err := readKeys(ctx, a, []string{path}, request, false /* trustType */, &f.private); err != nil {
		return nil, err
	}

	unsuitable := func(err error) error {
		return cli.WithHint("nothing was sent; use nodectl key import for this key", fmt.Errorf("%s: %w", path, err))
	}
	versions := f.private.versions // readKeys adds none for a wrapped key
	switch {
	case len(versions) != 1:
		return nil, unsuitable(errors.New("key import-ca cannot import a wrapped key, or a file with several versions"))
	case versions[0].Type.Family() == hsm.FamilyMLDSA:
		return nil, unsuitable(certs.ErrMLDSA)
	case len(versions[0].chain) == 0:
		return nil, cli.WithHint("nothing was sent; specify the CA's own certificate with --certificate",
			fmt.Errorf("there is no certificate for the key in %s", path))
	}
	if err := certcmd.CheckCA(versions[0].chain[0]); err != nil {
		return nil, unsuitable(err)
	}
	return versions[0].chain, nil
}

// run validates all input files, imports the key, and uses it to sign a new certificate revocation list (CRL).
func (f *caImport) run(c *cobra.Command, a *cli.App, name, path string) error {
	request, err := f.validate(name)
	if err != nil {
		return err
	}

	// The import is a ceremony, which waits for approvals. If the key has an approval rule, signing the CRL needs
	// a second approval.
	f.private.configureApproval(a)

	ctx, cancel := a.Context(c)
	defer cancel()
	defer f.private.wipe()
	chain, err := f.readKey(ctx, a, request, path)
	if err != nil {
		return err
	}
	revocations, err := certcmd.ReadRevocations(ctx, a, chain[0], f.revocationFiles, f.out)
	if err != nil {
		return cli.WithHint("nothing was sent; --revocations must be this CA's last CRL or its index.txt. "+
			"For --out, specify a new file; only a CRL passed to --revocations can be overwritten", err)
	}

	ref := fmt.Sprintf("%s@%d", name, f.private.versions[0].number)
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) (err error) {
		if request.Clients, err = resolveFingerprints(ctx, s, f.settings.clients,
			rejectLoginClient, warnIfTokenClient); err != nil {
			return err
		}
		// The callback runs once the key is imported.
		return f.private.run(ctx, s, request, func(_ *cli.App, key api.Key) error {
			f.private.wipe() // wipe the key now, since the approvals for the CRL can take hours
			if err := revocations.SignAndWrite(ctx, s, ref, f.validFor); err != nil {
				a.Infof("keep the key file: the new CRL has not been written yet, " +
					"so you will need to run this command again")
				return err
			}
			if err := certcmd.PrintIssuerStatus(ctx, s, ref, chain); err != nil {
				return err
			}
			a.Infof("revoking works: %s has %s; publish this CRL",
				f.out, words.Count(revocations.Count(), "revocation"))
			a.Infof("destroy the key file and its copies only when you have a backup from after this import " +
				"(nodectl cluster backup) and an escrow of the DKEK (nodectl dkek escrow)")
			warnIfNoBackupOrEscrow(ctx, s, key.Versions[len(key.Versions)-1].CreatedAt)
			return nil
		})
	})
}

// warnIfNoBackupOrEscrow warns if the cluster has no record of a confirmed backup since the import, or of an
// escrow of the DKEK. A restore needs both. The absence of a warning proves nothing: the status may be
// unavailable, and the nodes cannot know whether the files still exist.
func warnIfNoBackupOrEscrow(ctx context.Context, s *cli.Session, imported time.Time) {
	var status api.Status
	if err := s.Call(ctx, api.ClusterStatus, nil, &status); err != nil {
		return
	}
	if b := status.Backup; b == nil || b.Unconfirmed || b.At.Before(imported) {
		s.App.Infof("warning: the cluster has recorded no backup with this key; run nodectl cluster backup")
	}
	if status.DKEK.Escrow == nil {
		s.App.Infof("warning: the cluster has recorded no escrow of its DKEK, which you need to recover the keys " +
			"if all nodes are lost; run nodectl dkek escrow --threshold N FILE.person...")
	}
}
