package cli

import (
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// NewKeyCommand returns the command "client new", without its flag --token.
func (a *App) NewKeyCommand() *cobra.Command {
	var out, name, passphraseFlag string
	c := &cobra.Command{
		Use:   "new --out FILE",
		Short: "generate a key or a token for a client",
		Long: `Generates an Ed25519 key pair. The private key is written to FILE (PKCS#8 PEM,
mode 0600), which must not exist yet. With --passphrase or --passphrase-file,
FILE is encrypted in age's armoured scrypt format. The public key is written to
FILE.pub, for use with nodectl client add.

The private key never leaves this machine: nodes only receive signatures.`,
		Example: `  nodectl client new --out app.pem
  nodectl client new --out reviewer.pem --passphrase prompt
  nodectl client new --out web.token --token`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if out == "" {
				return usage.Errorf("client new requires --out FILE")
			}
			if name == "" {
				name = usage.NameFromPath(out)
			}
			if err := fsm.ValidateClientName(fsm.RoleUser, name); err != nil {
				return &usage.Error{Cause: err}
			}
			// --passphrase accepts only the word "prompt", because other users can see a command line.
			if passphraseFlag != "" && passphraseFlag != "prompt" {
				return WithHint("use --passphrase prompt to type it, or --passphrase-file FILE",
					usage.Errorf("a passphrase cannot be passed on the command line, where other users can see it"))
			}

			// NODECTL_PASSPHRASE_FILE is ignored: it belongs to the caller's key, and this key is for someone else.
			var source secret.Source // nil leaves the key unencrypted
			var err error
			switch {
			case a.PassphraseFile != "":
				source, err = a.PassphraseSource(promptTwice)
			case passphraseFlag != "":
				source, err = a.passphrasePrompt(promptTwice)
			case c.Flags().Changed("passphrase-file"):
				err = EmptyFlagError("passphrase-file")
			}
			if err != nil {
				return err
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
			a.Infof("wrote %s (private key: keep it secret) and %s.pub (public key: register it with the cluster)",
				out, out)
			return a.PrintResult(
				map[string]string{
					"name": name, "fingerprint": fingerprint.String(), "key": out, "public": out + ".pub",
				},
				func(w io.Writer) { Row(w, fingerprint) })
		},
	}
	c.Flags().StringVar(&out, "out", "", "write the private key to `FILE`, and the public key to FILE.pub")
	c.Flags().StringVar(&name, "name", "", "`NAME` of the key's owner; by default derived from the file name")
	c.Flags().StringVar(&passphraseFlag, "passphrase", "",
		"set to `prompt` to encrypt the private key with a passphrase that you type")
	return c
}
