package devicecmd

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func deviceObjects(a *cli.App) *cobra.Command {
	var local *Local
	c := &cobra.Command{
		Use: "objects --device URI", Short: "list the keys that are on a device", Args: cobra.NoArgs,
		Long: `Logs in to a device and lists each key's slot, type, label, public key fingerprint
(SHA-256 of the DER encoding), and the tag set by the program that created it. The keys
on a member's device belong to its cluster; run nodectl key list to see their names.`,
		Example: "  nodectl device objects --device smartcard-hsm:serial=DENK0100000 --pin-source file:/run/pin",
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			token, err := local.Open(ctx)
			if err != nil {
				return err
			}
			defer token.Close()
			if err := local.Login(ctx, token); err != nil {
				return err
			}

			stopProgress := a.StartProgress("reading the keys")
			objects, err := token.List(ctx)
			stopProgress()
			if err != nil {
				return local.WithHint(err)
			}

			for _, o := range objects {
				if o.Certificate != nil { // a certificate is part of its key, and has no row
					a.Infof("slot %d also has a certificate %q, stored with that key", o.Slot, o.Label)
				}
			}
			return a.PrintResult(describeObjects(objects), func(w io.Writer) {
				cli.Header(w, "SLOT", "TYPE", "LABEL", cli.Column{Name: "FINGERPRINT", ID: true},
					cli.Column{Name: "TAG", Optional: 1})
				for _, o := range describeObjects(objects) {
					cli.Row(w, o.Slot, o.Type, o.Label, o.Fingerprint, o.Tag)
				}
			})
		},
	}
	local = addLocalFlags(a, c).WithPINFlags(c)
	return c
}
