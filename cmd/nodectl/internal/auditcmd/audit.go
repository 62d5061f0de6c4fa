// Package auditcmd implements nodectl audit, which lists a node's audit records, and nodectl audit verify, which checks
// the files of audit sinks offline.
package auditcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// defaultNewestLimit is how many records --newest prints without --limit.
const defaultNewestLimit = 20

// Command returns the nodectl audit command.
func Command(a *cli.App) *cobra.Command {
	var query api.AuditQuery
	c := &cobra.Command{
		Use: "audit", Short: "print the audit records, oldest first", Args: cobra.NoArgs,
		Long: `Prints the hash-chained audit records, one for each change that the cluster accepted.
Each record is a sentence, such as "alice added client web, approved by alice, bob".
Use -o wide for a table with the details, or -o json for all fields.

Key operations, such as signing, are listed only if they required approval. Each node
counts all operations that it performed or refused, and logs the counts every 10 seconds
as "key uses". With --log-level debug, it logs each operation as "key use". If a node
is killed, the counts of its last 10 seconds are lost.

To record every change and key operation as it occurs, configure an audit sink: see
audit-required in nodectl run --help. Check a sink's files with nodectl audit verify.`,
		Example: `  nodectl audit --newest
  nodectl audit --since 7d --actor alice --kind client,operator
  nodectl audit --key-name release --since 2026-01-01 --until 2026-02-01
  nodectl audit --after 1000 -o json`,
		RunE: func(c *cobra.Command, _ []string) (err error) {
			if query.Limit < 0 {
				return usage.Errorf("--limit must be 0 or more")
			}
			if query.Newest && !c.Flags().Changed("limit") {
				query.Limit = defaultNewestLimit
			}
			now := time.Now()
			if query.Since, err = parseTime("--since", query.Since, now); err != nil {
				return err
			}
			if query.Until, err = parseTime("--until", query.Until, now); err != nil {
				return err
			}
			err = a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				all, err := fetchRecords(ctx, s.Call, query)
				if err != nil {
					return err
				}
				defer printOmissions(a, query, all) // deferred so that the notes appear below the table
				if a.Output == "wide" {
					return a.PrintResult(all, func(w io.Writer) { printRecords(w, all.Records) })
				}
				findApprovers := func() Approvers {
					approvers, err := FindApprovers(ctx, s.Call, all.Records)
					if err != nil {
						a.Infof("warning: some approvers may not be shown: %v", err)
					}
					return approvers
				}
				return a.PrintResult(all, func(w io.Writer) { printSentences(w, all.Records, findApprovers) })
			})
			if pathErr, ok := errors.AsType[*fs.PathError](err); ok && pathErr.Path == secret.RedactKeyPath(a.Key) {
				return cli.WithHint("--key is your own key file; to select the records of a key, pass --key-name", err)
			}
			return err
		},
	}
	f := c.Flags()
	f.Uint64Var(&query.After, "after", 0, "show only records after sequence number `SEQ`")
	f.Uint64Var(&query.Before, "before", 0, "show only records before sequence number `SEQ`")
	f.IntVar(&query.Limit, "limit", 0, "show at most this `NUMBER` of records; 0 shows all")
	f.BoolVar(&query.Newest, "newest", false,
		fmt.Sprintf("show only the newest %d records, or as many as --limit specifies", defaultNewestLimit))
	f.StringVar(&query.Since, "since", "",
		"show only records since `TIME`: 2026-01-05, 2026-01-05T10:00, or an age such as 2h or 7d")
	f.StringVar(&query.Until, "until", "", "show only records before `TIME`; the default time zone is UTC")
	f.StringVar(&query.Actor, "actor", "", "show only what this `NAME` or fingerprint did or requested")
	f.StringVar(&query.Key, "key-name", "", "show only records about the key `NAME`")
	f.StringVar(&query.Kind, "kind", "", "show only these `ACTIONS` or groups of actions, such as key.delete,client")
	c.AddCommand(auditVerifyCommand(a))
	return c
}

// parseTime converts an absolute time, or a duration before now, to the RFC 3339 format that the API expects.
// Empty text stays empty.
func parseTime(flag, text string, now time.Time) (string, error) {
	if text == "" {
		return "", nil
	}
	for _, layout := range []string{
		time.RFC3339, "2006-01-02T15:04Z07:00", "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateOnly,
	} {
		if at, err := time.Parse(layout, strings.Replace(text, " ", "T", 1)); err == nil {
			return at.UTC().Format(time.RFC3339Nano), nil
		}
	}
	ago, err := usage.ParseDuration(strings.TrimSuffix(text, " ago"))
	if err != nil {
		return "", usage.Errorf("%s %.40q must be a time such as 2026-01-05 or 2026-01-05T10:00:00Z, "+
			"or an age such as 2h or 7d", flag, text)
	}
	return now.Add(-ago.Abs()).UTC().Format(time.RFC3339Nano), nil
}

// fetchRecords requests pages until it has query.Limit records or there are no more. A limit of 0 means no limit.
// The records are returned oldest first.
func fetchRecords(ctx context.Context, call CallFunc, query api.AuditQuery) (api.Audit, error) {
	all, limit := api.Audit{Records: []api.AuditRecord{}}, query.Limit
	for more := true; more && (limit == 0 || len(all.Records) < limit); {
		query.Limit = api.MaxPage
		if limit > 0 {
			query.Limit = min(limit-len(all.Records), api.MaxPage)
		}
		var page api.Audit
		if err := call(ctx, api.AuditList, query, &page); err != nil {
			return all, err
		}
		all.Records = append(all.Records, page.Records...)
		all.Head, all.Next = page.Head, page.Next
		all.Missing = append(all.Missing, page.Missing...)

		// page.Next is the cursor of the next page, or 0 on the last page. With query.Newest, the pages run backwards.
		// Continue only if the cursor advances, so that a faulty node cannot make the loop repeat a page.
		if query.Newest {
			more = page.Next != 0 && (query.Before == 0 || page.Next < query.Before)
			query.Before = page.Next
		} else {
			more = page.Next > query.After
			query.After = page.Next
		}
	}
	if query.Newest {
		slices.Reverse(all.Records)
		slices.Reverse(all.Missing)
	}
	return all, nil
}

// printOmissions reports the records that the node is missing or that lie beyond the limit, and how to get them.
func printOmissions(a *cli.App, query api.AuditQuery, list api.Audit) {
	for _, gap := range list.Missing {
		a.Infof("note: this node does not have records %d to %d: use --addr to query a node that joined earlier, "+
			"or read an audit sink", gap.First, gap.Last)
	}
	switch {
	case list.Next == 0: // the last page was reached
	case query.Newest:
		a.Infof("there may be earlier records: continue with --before %d", list.Next)
	case query.Since+query.Until+query.Actor+query.Key+query.Kind != "": // a filter is set
		a.Infof("there may be more records: continue with --after %d", list.Next)
	default:
		a.Infof("there are more records: continue with --after %d", list.Next)
	}
}
