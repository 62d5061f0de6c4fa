package certcmd

import (
	"context"
	"crypto/x509"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
)

// CSRCommand returns the command nodectl key csr, which writes a certificate signing request.
func CSRCommand(a *cli.App) *cobra.Command {
	var flags nameFlags
	var out string
	var asDER bool
	c := &cobra.Command{
		Use: "csr NAME --subject SUBJECT", Short: "write a certificate signing request (CSR) for a key",
		Args: cobra.ExactArgs(1),
		Long: `Writes a certificate request (PKCS #10) in PEM, signed by the key's newest version.
To select a version, write NAME@2. When your CA has issued the certificate, store it
with nodectl key certificate set.

If the key needs approvals, the approvers see the decoded request. Run the same command
again after they have approved it.`,
		Example: `  nodectl key csr web/www --subject "CN=www.example.org" --dns www.example.org --out www.csr`,
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			if flags.subject == "" && !flags.hasAlternatives() {
				return usage.Errorf("at least one of --subject, --dns, --ip, --email and --uri is required")
			}

			names, err := flags.parse()
			if err != nil {
				return err
			}
			request := x509.CertificateRequest{RawSubject: names.subject}
			if request.ExtraExtensions, err = names.extensions(); err != nil {
				return err
			}
			printWarnings(a, names.warnings)

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				// Refuse to overwrite a file that contains anything but requests, such as a private key.
				if _, _, err := readReplaceable(ctx, out,
					"certificate request", publickey.ParseRequest, nil); err != nil {
					return err
				}
				key, err := findSigner(ctx, s, args[0])
				if err != nil {
					return err
				}
				der, err := certs.CreateRequest(request, key)
				if err != nil {
					return err
				}
				key.asDER = asDER
				return key.writeResult(a, out, "csr", "CERTIFICATE REQUEST", der)
			})
		},
	}
	flags.register(c)
	c.Flags().StringVar(&out, "out", "-", "`FILE` for the request; - is stdout")
	c.Flags().BoolVar(&asDER, "der", false, "write DER instead of PEM")
	cli.MarkOutputFlags(c, "out")
	return a.WithApprovalFlags(c)
}
