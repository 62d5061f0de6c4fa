package auditcmd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
)

func auditVerifyCommand(a *cli.App) *cobra.Command {
	var heads []string
	var expected auditlog.Expectations
	c := &cobra.Command{
		Use: "verify FILE...", Short: "check the records of audit sinks, offline", Args: cobra.MinimumNArgs(1),
		Long: `Checks that no record in the files was changed, and that none is missing between
the first and the last. It needs no node and no key. It exits 1 if it finds a
problem, and names the file and line.

Each FILE has one record per line, as written by a file sink, a syslog daemon or
a webhook receiver, and may be gzipped. Pass - to read stdin. Other lines are
ignored. The order of files and lines does not matter, nor do duplicates, so the
files of several nodes and sinks can be checked together.

The files alone cannot show whether they were truncated, or rewritten with new
hashes. To detect both up to a given record, pass that record's hash with --head.
Take the hash from a trusted source: the field "head" of nodectl audit -o json,
or the output of an earlier check.`,
		Example: `  nodectl audit verify /var/log/keycustodian/audit.jsonl*
  nodectl audit verify --from-start --head "$HEAD" a.jsonl b.jsonl.gz
  journalctl -t keycustodian-audit -o cat | nodectl audit verify -`,
		RunE: func(c *cobra.Command, files []string) error {
			for _, text := range heads {
				head, ok := auditlog.ParseHash(strings.TrimSpace(text))
				if !ok {
					return usage.Errorf("--head %.80q is not the hash of a record: expected 64 hex digits", text)
				}
				expected.Heads = append(expected.Heads, head)
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			var verifier auditlog.Verifier
			for _, path := range files {
				_, err := cli.ReadInputFunc(ctx, a, path, func(r io.Reader) (struct{}, error) {
					return struct{}{}, verifier.Read(path, r)
				})
				if errors.As(err, new(*fs.PathError)) {
					return err // the file could not be opened or read, and the error already names it
				} else if err != nil {
					return cli.WithHint("copy the file again. "+
						"If the original is damaged too, decompress its readable part and verify that",
						fmt.Errorf("%s: %w", path, err))
				}
			}
			return printReport(a, verifier.Report(expected))
		},
	}
	c.Flags().StringArrayVar(&heads, "head", nil,
		"require the files to contain the record with this `HASH`; repeat for each hash chain")
	c.Flags().BoolVar(&expected.FromStart, "from-start", false,
		"require the files to begin with the first record of the cluster, and of each node in them")
	return c
}

// printReport prints the result of a verification. It returns an error if the files had a problem or no records.
//
// The table has a row for each hash chain. The cluster's changes form one chain. A node's key operations (KindUse)
// form a new chain for each run of the node, which is identified by its start time. A chain is anchored up to the
// last record that a hash passed with --head proves.
func printReport(a *cli.App, report auditlog.Report) error {
	if len(report.Chains) == 0 && report.ProblemCount == 0 {
		return cli.WithHint("each record must be on one line, and not inside a JSON string: "+
			"export the records with jq -c or journalctl -o cat",
			fmt.Errorf("no audit records found in the %s of these files", words.Count(report.OtherLines, "line")))
	}
	err := a.PrintResult(report, func(w io.Writer) {
		cli.Header(w, "CHAIN", "OF", "STARTED", "RECORDS", "ANCHORED", "HEAD")
		for _, c := range report.Chains {
			owner, started, anchored := words.ShortID(c.Cluster), "", "no"
			if c.Kind == auditlog.KindUse {
				owner, started = cmp.Or(c.Name, words.ShortID(c.Node)), words.Time(time.UnixMilli(int64(c.Run)))
			}
			if c.Anchored != 0 {
				anchored = fmt.Sprintf("to %d", c.Anchored)
			}
			cli.Row(w, c.Kind+"s", owner, started, fmt.Sprintf("%d-%d", c.First, c.Last), anchored, c.Head)
		}
		for _, text := range report.Problems {
			fmt.Fprintln(w, "problem:", api.OneLine(text))
		}
		if more := report.ProblemCount - len(report.Problems); more > 0 {
			fmt.Fprintf(w, "not listed: %s; verify fewer files at a time to see them\n",
				words.Count(more, "more problem"))
		}
		for _, text := range report.Notes {
			fmt.Fprintln(w, "note:", api.OneLine(text))
		}
		if report.ProblemCount == 0 {
			fmt.Fprintf(w, "ok: no gap and no changed record (ignored: %s, %s)\n",
				words.Count(report.Duplicates, "duplicate"), words.Count(report.OtherLines, "other line"))
		}
	})
	if err != nil || report.ProblemCount == 0 {
		return err
	}
	first := report.Problems[0]
	if report.ProblemCount > 1 {
		first = fmt.Sprintf("found %d problems; the first is: %s", report.ProblemCount, first)
	}
	return cli.WithHint("pass all files of the sink, including rotated ones. "+
		"If the problem remains, records may have been lost or tampered with; "+
		"to see the original records, run nodectl audit or read another sink", errors.New(first))
}
