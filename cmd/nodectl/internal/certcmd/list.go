package certcmd

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func listCommand(a *cli.App) *cobra.Command {
	var expiring time.Duration
	c := &cobra.Command{
		Use: "list NAME", Short: "list the certificates that a key has issued", Args: cobra.ExactArgs(1),
		Long: `Lists the certificates that nodectl key certificate has signed with any version of the
key, or with NAME@2, in the order in which they expire. A record is dropped no sooner
than 90 days after its certificate has expired.

What other programs sign with the key, through PKCS #11 or Transit, is not recorded.`,
		Example: "  nodectl key certificate list ca/issuing --expiring 30d",
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				_, version, err := s.KeyVersion(ctx, args[0])
				if err != nil {
					return err
				}
				records, err := fetchIssued(ctx, s.Call, args[0])
				if err != nil {
					return err
				}
				records = slices.DeleteFunc(records, func(r api.IssuedCertificate) bool {
					isOfOtherVersion := strings.Contains(args[0], "@") && r.Version != version.Number
					expiresSoon := isValid(r) && time.Until(r.ExpiresAt) <= expiring
					return isOfOtherVersion || (c.Flags().Changed("expiring") && !expiresSoon)
				})
				return printIssued(a, records)
			})
		},
	}
	cli.SecondsVar(c.Flags(), &expiring, "expiring", 0,
		"list only the valid certificates that expire within `DURATION`, such as 30d")
	return c
}

func printIssued(a *cli.App, records []api.IssuedCertificate) error {
	slices.SortStableFunc(records, func(a, b api.IssuedCertificate) int { return a.ExpiresAt.Compare(b.ExpiresAt) })
	return a.PrintResult(api.IssuedCertificates{Certificates: records}, func(w io.Writer) {
		cli.Row(w, "SERIAL", "VERSION", "STATE", "EXPIRES", "NAMES")
		for _, r := range records {
			cli.Row(w, r.Serial, r.Version, stateOf(r), words.Time(r.ExpiresAt),
				cmp.Or(strings.Join(r.Names, ", "), r.Subject))
		}
	})
}

func hasExpired(r api.IssuedCertificate) bool { return time.Now().After(r.ExpiresAt) }
func isValid(r api.IssuedCertificate) bool    { return !r.Revoked && !hasExpired(r) }

func stateOf(r api.IssuedCertificate) string {
	switch {
	case r.OnHold:
		return "on hold"
	case r.Revoked:
		return "revoked"
	case hasExpired(r):
		return "expired"
	}
	return "valid"
}
