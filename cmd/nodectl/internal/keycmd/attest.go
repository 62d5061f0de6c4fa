package keycmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

// attestFlags holds the paths of the files that "nodectl key attest" reads and writes.
type attestFlags struct{ root, bundle, public, out string }

// keyAttest returns the "nodectl key attest" command. It verifies an attestation: the statement that a card signed
// when it generated a key. The attestation comes from the cluster or from a bundle, a file that --out has written.
func keyAttest(a *cli.App) *cobra.Command {
	var f attestFlags
	c := &cobra.Command{
		Use: "attest [NAME] --root FILE", Short: "verify that a SmartCard-HSM generated a key",
		Long: `Verifies the statement that a SmartCard-HSM signed when it generated the newest
version of a key, or a specific version such as NAME@2. The check runs on this machine,
against the vendor's root certificate in --root. Its SHA-256 must be that of CardContact's
DESRCACC100001, unless it is a test root.

To generate a key in a card, run key create or key rotate with the --addr of a node
that has one.

--out saves a verified statement as a bundle. With --bundle in place of NAME, an
auditor verifies that file, and needs no cluster and no key file. The card does not
sign the key's name, so --bundle requires --public, the public key that you expect.

A statement proves which card generated the key. It does not prove when, or that the
key stayed in hardware: whoever has the DKEK can decrypt the wrapped key.

With -o json, result is verified, invalid or absent. Unless it is verified, reason
explains why. If test_root is true, the root is that of emulated cards, and the result
proves nothing. The field absent is symmetric, imported or destroyed for such a version,
device if no card generated it, upgrade if the cluster needs nodectl cluster upgrade,
or missing if no node has stored a statement. The vendor's root cannot be used under
GODEBUG=fips140=only.

Exits 0 if the statement is verified, 5 if it is invalid, and 6 if there is none.
Any other exit code means that there is no result.
See docs/tasks/attestation.md.`,
		Example: `  nodectl key attest tables-2026 --root DESRCACC100001 --out tables.json
  nodectl key attest --bundle tables.json --root DESRCACC100001 --public tables.crt`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if err := f.validate(args); err != nil {
				return err
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			return f.attest(ctx, a, args)
		},
	}
	c.Flags().StringVar(&f.root, "root", "", "`FILE` with the vendor's root certificate: binary, hex or base64")
	c.Flags().StringVar(&f.bundle, "bundle", "", "`FILE` that --out wrote, to verify without a cluster")
	c.Flags().StringVar(&f.public, "public", "", "`FILE` with the expected public key, or its certificate or request")
	cli.RejectEmpty(c, "public")
	c.Flags().StringVar(&f.out, "out", "", "`FILE` for the bundle, if the statement is verified")
	cli.MarkOutputFlags(c, "out")
	return c
}

func (f attestFlags) validate(args []string) error {
	switch {
	case (len(args) == 0) == (f.bundle == ""):
		return usage.Errorf("specify either the NAME of a key or --bundle FILE")
	case f.root == "":
		return cli.WithHint(rootHint, usage.Errorf("key attest requires --root FILE"))
	case f.bundle != "" && f.public == "":
		return cli.WithHint("pass your own copy of the public key, or its certificate",
			usage.Errorf("--bundle requires --public FILE, because a card does not sign the key's name"))
	case f.out == "-":
		return usage.Errorf("--out must be a file, not -, because the result is printed on stdout")
	case len(args) == 1:
		return cli.CheckKeyRef(args[0])
	}
	return nil
}

// attest verifies the attestation in the bundle file, or fetches and verifies that of the key args[0], and prints
// the result. It writes the --out file only if verification succeeds.
func (f attestFlags) attest(ctx context.Context, a *cli.App, args []string) error {
	root, err := readRoot(ctx, a, f.root)
	if err != nil {
		return err
	}
	check := attestCheck{root: root}
	if f.public != "" {
		if check.expectedKey, err = readExpectedKey(ctx, a, f.public); err != nil {
			return err
		}
	}
	if f.bundle != "" {
		check.claim, err = readBundle(ctx, a, f.bundle)
	} else {
		err = a.Call(ctx, api.KeyAttestationShow, api.KeyQuery{Key: args[0]}, &check.claim)
	}
	if err != nil {
		return err
	}

	result, err := check.run()
	if err != nil {
		return err
	}
	if f.out != "" && result.Result == resultVerified {
		if err := writeBundle(a, f.out, check.claim); err != nil {
			return err
		}
		result.Out = f.out
	}
	if err := a.PrintResult(result, result.print); err != nil {
		return err
	}
	return result.exitError()
}
