package keycmd

import (
	"bytes"
	"crypto/mldsa"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"

	"github.com/spf13/cobra"
	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

// sshKeyOutput is the JSON output of key public --ssh.
type sshKeyOutput struct {
	api.PublicKey
	SSH string `json:"ssh"`
}

func keyPublic(a *cli.App) *cobra.Command {
	var forSSH bool
	c := &cobra.Command{
		Use: "public NAME", Short: "print the public key as SubjectPublicKeyInfo PEM, or for SSH",
		Args: cobra.ExactArgs(1),
		Example: `  nodectl key public tables-2026 > tables.pub
  nodectl key public tables-2026@1
  nodectl key public ssh/me --ssh > me.pub`,
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			var found api.PublicKey
			if err := a.Call(ctx, api.KeyPublic, api.KeyQuery{Key: args[0]}, &found); err != nil {
				return err
			}
			if forSSH {
				return printSSHKey(a, found)
			}
			return a.PrintResult(found, func(w io.Writer) {
				w.Write(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: found.Public}))
			})
		},
	}
	c.Flags().BoolVar(&forSSH, "ssh", false, "print the key as a line for authorized_keys or a *.pub file")
	return c
}

// printSSHKey prints key in OpenSSH's format, with NAME@VERSION as its comment.
func printSSHKey(a *cli.App, key api.PublicKey) error {
	var public ssh.PublicKey
	parsed, err := x509.ParsePKIXPublicKey(key.Public)
	if err == nil {
		public, err = ssh.NewPublicKey(parsed)
	}
	if _, isMLDSA := parsed.(*mldsa.PublicKey); err != nil || isMLDSA {
		return usage.Errorf("--ssh requires a key of type ed25519, ecdsa-p256, ecdsa-p384, ecdsa-p521 or RSA, "+
			"but %s has the type %s", key.Key, key.Type)
	}
	line := fmt.Sprintf("%s %s@%d", bytes.TrimSpace(ssh.MarshalAuthorizedKey(public)), key.Key, key.Version)
	return a.PrintResult(sshKeyOutput{key, line}, func(w io.Writer) { fmt.Fprintln(w, line) })
}
