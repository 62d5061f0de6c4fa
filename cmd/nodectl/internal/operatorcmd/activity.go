package operatorcmd

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Removing an operator does not undo that operator's changes, such as added clients and pending key deletions. The
// remaining operators review those changes with "operator made", and take ownership of them with "operator accept".

func operatorMade(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "made [NAME|FINGERPRINT]",
		Short: "list an operator's changes that are still in effect",
		Long: `Lists the clients, join tokens and pending deletions that an operator created or
accepted and that still exist, and the members that joined with that operator's
tokens. Without an argument, it covers all former operators.

It also searches the newest 10,000 audit records for other lasting changes by the
operator or those clients, such as schedules, imports, certificates, limits and
disabled keys.`,
		Example: `  nodectl operator made carol
  nodectl operator made`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			var query api.MadeQuery
			if len(args) == 1 {
				query.Operator = args[0]
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				var made api.Made
				if err := s.Call(ctx, api.OperatorMade, query, &made); err != nil {
					return err
				}
				// The notes describe what the table may be missing, such as objects without a recorded author.
				for _, note := range describe.ActivityGaps(made) {
					defer a.Infof("note: %s", note) // deferred so that it appears below the table
				}
				return a.PrintResult(made, func(w io.Writer) {
					cli.Header(w, "KIND", "NAME", "DETAILS")
					for _, item := range describe.ActivityItems(made, api.MaxPage) {
						cli.Row(w, item.Kind, item.Name, item.Details)
					}
				})
			})
		},
	}
}

func operatorAccept(a *cli.App) *cobra.Command {
	var request api.AcceptRequest
	c := &cobra.Command{
		Use:   "accept --client NAME | --deletion KEY",
		Short: "take ownership of a former operator's client or pending deletion",
		Long: `Makes you the owner of a former operator's client or pending deletion, so that cluster
status no longer warns about it. An accepted client keeps its permissions. An accepted
deletion destroys the key when its waiting period ends. To undo them instead, use
nodectl client remove or nodectl key undelete.

Accept a client only if the former operator cannot have its private key.`,
		Example: `  nodectl operator accept --client app
  nodectl operator accept --deletion db/old@1`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if (request.Client == "") == (request.Deletion == "") {
				return usage.Errorf("operator accept requires either --client or --deletion, but not both")
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				var ack api.Ack
				if err := s.Call(ctx, api.OperatorAccept, request, &ack); err != nil {
					return hints.WrapIfCode(api.CodeWrongState,
						"run nodectl operator made to list what is left to accept", err)
				}
				if request.Client != "" {
					return a.ReportSuccess(ack, "accepted client %s: it keeps its permissions", request.Client)
				}
				return a.ReportSuccess(ack,
					"accepted the deletion of %s: it will be destroyed when its waiting period ends", request.Deletion)
			})
		},
	}
	c.Flags().StringVar(&request.Client, "client", "", "`NAME` or fingerprint of the client")
	c.Flags().StringVar(&request.Deletion, "deletion", "", "`KEY` or KEY@VERSION whose pending deletion you accept")
	return c
}
