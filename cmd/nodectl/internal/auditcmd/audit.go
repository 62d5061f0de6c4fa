// Package auditcmd implements nodectl audit, which lists a node's audit records, and nodectl audit verify, which checks
// the files of audit sinks offline.
package auditcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/node/api"
)

// defaultNewestLimit is how many records --newest prints without --limit.
const defaultNewestLimit = 20

// Command returns the nodectl audit command.
func Command(a *cli.App) *cobra.Command {
	var query api.AuditQuery
	c := &cobra.Command{
		Use: "audit", Short: "print the audit records, oldest first", Args: cobra.NoArgs,
		Long: `Prints the hash-chained records of every accepted change. They include only those key
operations that approvers permitted. Each node writes the operations that it performed
or refused to its own log. It writes their counts every 10 seconds as "key uses", or
with --log-level debug each operation as "key use". A node that is killed loses the
operations of the last 10 seconds.

Audit sinks get a record of each change and of each operation as it occurs: see
audit-required in nodectl run --help. nodectl audit verify checks their files.`,
		Example: `  nodectl audit --newest
  nodectl audit --since 7d --actor alice --kind client,operator
  nodectl audit --key-name release --since 2026-01-01 --until 2026-02-01
  nodectl audit --after 1000 -o json`,
		RunE: func(c *cobra.Command, _ []string) (err error) {
			if query.Limit < 0 {
				return cli.UsageErrorf("--limit is 0 or more")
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
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				all, err := fetchRecords(ctx, s, query)
				if err != nil {
					return err
				}
				defer printOmissions(a, query, all) // deferred so that the notes appear below the table
				return a.PrintResult(all, func(w io.Writer) { printRecords(w, all.Records) })
			})
		},
	}
	f := c.Flags()
	f.Uint64Var(&query.After, "after", 0, "begin after this `SEQ`")
	f.Uint64Var(&query.Before, "before", 0, "end before this `SEQ`")
	f.IntVar(&query.Limit, "limit", 0, "how `MANY` records at most; 0 is all")
	f.BoolVar(&query.Newest, "newest", false,
		fmt.Sprintf("the newest records: %d, or as many as --limit says", defaultNewestLimit))
	f.StringVar(&query.Since, "since", "",
		"only from this `TIME` on: 2026-01-05, 2026-01-05T10:00, or how long ago: 2h, 7d")
	f.StringVar(&query.Until, "until", "", "only before this `TIME`; one without a zone is in UTC")
	f.StringVar(&query.Actor, "actor", "", "only what this `NAME` or fingerprint did or asked for")
	f.StringVar(&query.Key, "key-name", "", "only about the key of this `NAME`")
	f.StringVar(&query.Kind, "kind", "", "only these `ACTIONS`, or their first words: key.delete,client")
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
	ago, err := cli.ParseDuration(strings.TrimSuffix(text, " ago"))
	if err != nil {
		return "", cli.UsageErrorf("%s %.40q: want a time such as 2026-01-05 or 2026-01-05T10:00:00Z, "+
			"or how long ago it was, such as 2h or 7d", flag, text)
	}
	return now.Add(-ago.Abs()).UTC().Format(time.RFC3339Nano), nil
}

// fetchRecords requests pages until it has query.Limit records or there are no more. A limit of 0 means no limit.
// The records are returned oldest first.
func fetchRecords(ctx context.Context, s *cli.Session, query api.AuditQuery) (api.Audit, error) {
	all, limit := api.Audit{Records: []api.AuditRecord{}}, query.Limit
	for more := true; more && (limit == 0 || len(all.Records) < limit); {
		query.Limit = api.MaxPage
		if limit > 0 {
			query.Limit = min(limit-len(all.Records), api.MaxPage)
		}
		var page api.Audit
		err := s.Call(ctx, api.AuditList, query, &page)
		if causes.FromError(err) == api.CauseUnknownParameter {
			return all, cli.WithHint("upgrade the node, ask another one with --addr, or give only --after and --limit",
				errors.New("the node is of an older release, which cannot search its audit records"))
		} else if err != nil {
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
	gaps := list.Missing
	// A node of an older release does not report gaps. For an unfiltered query, the sequence numbers reveal them.
	unfiltered := query == api.AuditQuery{After: query.After, Limit: query.Limit}
	if gaps == nil && unfiltered {
		after := query.After
		for _, r := range list.Records {
			if r.Seq > after+1 {
				gaps = append(gaps, api.AuditGap{First: after + 1, Last: r.Seq - 1})
			}
			after = r.Seq
		}
	}
	for _, gap := range gaps {
		a.Infof("note: this node does not have records %d to %d: ask a member that is older with --addr, "+
			"or read an audit sink", gap.First, gap.Last)
	}
	switch {
	case list.Next == 0: // the last page was reached
	case query.Newest:
		a.Infof("there may be earlier ones: --before %d", list.Next)
	case query.Since+query.Until+query.Actor+query.Key+query.Kind != "": // a filter is set
		a.Infof("there may be more: --after %d", list.Next)
	default:
		a.Infof("there are more: --after %d", list.Next)
	}
}
