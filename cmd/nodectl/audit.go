package main

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func auditCommand(a *cli.App) *cobra.Command {
	var query api.AuditQuery
	c := &cobra.Command{
		Use: "audit", Short: "print the audit records, oldest first", Args: cobra.NoArgs,
		Long: `Prints the hash-chained records of every accepted change. Of the uses of keys they
have only those that approvers permitted. Each node writes the uses that it made
or refused to its own log. It writes their counts every 10 seconds as "key uses",
or with --log-level debug each use as "key use". A node that is killed loses the
uses of the last 10 seconds.

Audit sinks get a record of each change and of each use as it occurs: see
audit-required in nodectl run --help. nodectl audit verify checks their files.`,
		Example: "  nodectl audit --after 1000 -o json",
		RunE: func(c *cobra.Command, _ []string) error {
			if query.Limit < 0 {
				return cli.Usage("--limit is 0 or more")
			}
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				all := api.Audit{Records: []api.AuditRecord{}}
				limit := query.Limit
				for {
					query.Limit = api.MaxPage
					if limit > 0 {
						query.Limit = min(limit-len(all.Records), api.MaxPage)
					}
					var page api.Audit
					if err := s.Call(ctx, api.AuditList, query, &page); err != nil {
						return err
					}
					all.Records, all.Head, all.Next = append(all.Records, page.Records...), page.Head, page.Next
					if page.Next <= query.After || limit > 0 && len(all.Records) >= limit {
						break
					}
					query.After = page.Next
				}
				return a.Show(all, func(w io.Writer) {
					cli.Row(w, "SEQ", "AT", "ACTION", "TARGET", "ACTOR", "NODE", "DETAIL")
					for _, r := range all.Records {
						cli.Row(w, r.Seq, cli.When(r.At), r.Action, r.Target, cli.Short(r.Actor), cli.Short(r.Node), r.Detail)
					}
				})
			})
		},
	}
	c.Flags().Uint64Var(&query.After, "after", 0, "begin after this `SEQ`")
	c.Flags().IntVar(&query.Limit, "limit", 0, "how `MANY` records at most; 0 is all")
	c.AddCommand(auditVerifyCommand(a))
	return c
}
