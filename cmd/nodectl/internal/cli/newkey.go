package cli

import (
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// NewKeyCommand returns the command "operator new" or "client new", depending on noun. acceptedBy names, for the help
// text, the commands that accept the public key.
func (a *App) NewKeyCommand(noun, short, acceptedBy, example string) *cobra.Command {
	var out, name, passphraseFlag string
	c := &cobra.Command{
		Use:   "new --out FILE",
		Short: short,
		Long: `Makes an Ed25519 key in two files: FILE has the private key (PKCS#8 PEM, mode
0600, never overwritten), and FILE.pub the public key for ` + acceptedBy + `.
With a passphrase FILE is encrypted in age's armoured scrypt form.

The key never leaves this machine: nodes see signatures only.`,
		Example: example,
		Args:    cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if out == "" {
				return UsageErrorf("%s new wants --out FILE", noun)
			}
			if name == "" {
				name = NameFromPath(out)
			}
			nameErr := fsm.ValidateName(name)
			if noun == "client" {
				nameErr = fsm.ValidateClientName(fsm.RoleUser, name)
			}
			if nameErr != nil {
				return &UsageError{Cause: nameErr}
			}
			// --passphrase accepts only the word "prompt", because other users can see a command line.
			if passphraseFlag != "" && passphraseFlag != "prompt" {
				return WithHint("--passphrase prompt asks; --passphrase-file FILE reads",
					UsageErrorf("a passphrase is never given as a flag"))
			}

			var source secret.Source // nil leaves the key unencrypted
			if passphraseFlag != "" || a.FlagOrEnv(a.PassphraseFile, "NODECTL_PASSPHRASE_FILE", "") != "" {
				var err error
				if source, err = a.PassphraseSource(promptTwice); err != nil {
					return err
				}
			}
			private, public, fingerprint, err := GenerateKey(c.Context(), name, source)
			if err != nil {
				return err
			}
			defer secret.Wipe(private)
			if err := WritePrivate(out, private); err != nil {
				return err
			}
			if err := WriteNew(out+".pub", public, 0o644); err != nil {
				os.Remove(out) // the unused key would seem to belong to an existing FILE.pub
				return err
			}
			a.Infof("wrote %s (keep it) and %s.pub (give it to the cluster)", out, out)
			return a.PrintResult(
				map[string]string{
					"name": name, "fingerprint": fingerprint.String(), "key": out, "public": out + ".pub",
				},
				func(w io.Writer) { Row(w, fingerprint) })
		},
	}
	c.Flags().StringVar(&out, "out", "", "`FILE` of the private key; the public one is FILE.pub")
	c.Flags().StringVar(&name, "name", "", "`NAME` of its owner; by default taken from the file's name")
	c.Flags().StringVar(&passphraseFlag, "passphrase", "", "`prompt` asks for a passphrase to encrypt it with")
	return c
}
