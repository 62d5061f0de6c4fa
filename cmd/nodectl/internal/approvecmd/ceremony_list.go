package approvecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

const (
	// longPollSeconds is how long a node waits for a new ceremony before it responds to a watch request.
	longPollSeconds = 20
	// watchDelay is the minimum time between two watch requests.
	watchDelay = time.Second
)

func ceremonyList(a *cli.App) *cobra.Command {
	var all, mine bool
	c := &cobra.Command{
		Use: "list", Short: "list open plans and ceremonies, or all, newest first", Args: cobra.NoArgs,
		Long: `Lists the unfinished plans, and then the open ceremonies. A plan is shown as running
while its author's command is running, and as stopped otherwise. The reason comes from
the requester and is not verified. To see what a request really does, run
nodectl ceremony show.

Plans are listed only if your cluster file lists the operators, and not over a Unix socket.
If they cannot be listed, the JSON output has no field "plans".`,
		Example: "  nodectl ceremony list\n  nodectl ceremony list --all",
		RunE: func(c *cobra.Command, _ []string) error {
			if all && mine {
				return usage.Errorf("--mine lists only open ceremonies, and cannot be used with --all")
			}
			return listCeremonies(a, c, api.CeremonyListQuery{Open: !all, Mine: mine})
		},
	}
	c.Flags().BoolVar(&all, "all", false, "also list those that have ended or are invalid")
	c.Flags().BoolVar(&mine, "mine", false, "list only those that are waiting for your approval")
	return c
}

// listResult is the JSON that [listCeremonies] prints.
type listResult struct {
	api.Ceremonies
	// Plans is omitted if the plans were not listed, so that an empty list always means that there are none.
	Plans []PlanReview `json:"plans,omitzero"`
}

// listCeremonies prints the plans and ceremonies that query.Open and query.Mine select.
func listCeremonies(a *cli.App, c *cobra.Command, query api.CeremonyListQuery) error {
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
		var list api.Ceremonies
		query.Limit = api.MaxPage
		if err := s.Call(ctx, api.CeremonyList, query, &list); err != nil {
			return err
		}
		if list.More || len(list.Ceremonies) >= api.MaxPage {
			// The note is deferred so that it appears below the table.
			defer a.Infof("only the newest %d ceremonies are shown: omit --all to list every open one, "+
				"or run nodectl audit to see older ones", len(list.Ceremonies))
		}
		// A plan is verified against the cluster file. If that fails, the ceremonies may help to find out why.
		plans, err := listPlans(ctx, s, query)
		if err != nil {
			a.Infof("warning: plans are not listed: %s", api.Plain(err.Error()))
		}

		result, rows := listResult{Ceremonies: list}, []api.Ceremony{}
		if err == nil && canReviewPlans(s) {
			result.Plans = []PlanReview{}
		}
		for _, p := range plans {
			result.Plans, rows = append(result.Plans, NewPlanReview(p)), append(rows, planAsCeremony(p))
		}
		for _, ceremony := range list.Ceremonies {
			// Approving a plan also signs its steps, so these are not offered separately.
			isOfPlan := func(p *operator.Plan) bool { return p.ID == ceremony.PlanStep.Plan }
			if !query.Mine || !slices.ContainsFunc(plans, isOfPlan) {
				rows = append(rows, ceremony)
			}
		}
		if query.Mine && len(rows) > 0 && a.Output != "json" {
			defer a.Infof("to review one, run nodectl approve ID; for a signature, add --file FILE")
		}
		return a.PrintResult(result, func(w io.Writer) { writeList(w, rows) })
	})
}

func writeList(w io.Writer, rows []api.Ceremony) {
	cli.Header(w, cli.Column{Name: "ID", ID: true}, "KIND", "STATE", "APPROVALS",
		cli.Column{Name: "EXPIRES", Optional: 1}, "REQUESTER", "REASON")
	for _, c := range rows {
		cli.Row(w, c.ID, c.Kind, describe.CeremonyState(c), fmt.Sprintf("%d/%d", len(c.Approvals), c.Needed),
			words.Time(c.ExpiresAt), RequesterName(c), purpose(c))
	}
}

// RequesterName returns the name or short fingerprint of a ceremony's requester. If no requester is recorded, it
// returns the node that opened the ceremony.
func RequesterName(c api.Ceremony) string {
	if c.AskedBy == nil {
		return c.OpenedBy
	}
	return cmp.Or(c.AskedBy.Name, words.ShortID(c.AskedBy.Fingerprint))
}

// purpose returns a ceremony's reason, preceded by its action and key if it has them.
func purpose(c api.Ceremony) string {
	if c.Key == "" && c.Action == "" {
		return c.Reason
	}
	if c.Kind == fsm.CeremonyKeyExport.String() {
		c.Action = "export"
	} else if c.Kind == fsm.CeremonyKeyImport.String() {
		c.Action = "import"
	} else if c.Kind == fsm.CeremonyPermit.String() {
		c.Key = "" // a permit's action names its key
	}
	what := strings.TrimSpace(c.Action + " " + c.Key)
	if c.Reason == "" {
		return what
	}
	return what + ": " + c.Reason
}

func ceremonyWatch(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "watch", Short: "watch for plans and ceremonies that need your approval", Args: cobra.NoArgs,
		Long: `Prints the plans and ceremonies that are waiting for your approval, and then each new
one. With --output json, each is one line of JSON, in which a plan has the kind "plan".

The command runs until you interrupt it or your key is removed. If the cluster is
unreachable or has no quorum, it prints one warning and keeps retrying.`,
		Example: "  nodectl ceremony watch\n  nodectl ceremony watch --output json",
		RunE: func(c *cobra.Command, _ []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				w := watcher{session: s}
				return watch(ctx, a, func(q api.CeremonyListQuery) (api.Ceremonies, error) { return w.poll(ctx, q) })
			})
		},
	}
}

// watch polls with fetch and prints each ceremony once. It retries after transient errors, and returns nil when ctx
// is cancelled, since an interrupt is the normal way to stop it.
//
// Each request is a long poll for ceremonies whose log index is above query.After. After an outage, watch resets that
// cursor, because the cluster may have been restored from a backup and now use lower indexes.
func watch(ctx context.Context, a *cli.App, fetch func(api.CeremonyListQuery) (api.Ceremonies, error)) error {
	query := api.CeremonyListQuery{Mine: true, Limit: api.MaxPage, WaitSeconds: longPollSeconds}
	printed, failing := map[string]time.Time{}, false
	for {
		list, err := fetch(query)
		switch {
		case ctx.Err() != nil: // handled after Sleep, below
		case err != nil && !retry.IsTransient(err):
			return err
		case err != nil:
			if !failing {
				a.Infof("warning: cannot check for new ceremonies, will retry: %v", err)
			}
			failing, query.After = true, 0
		default:
			if failing {
				a.Infof("the cluster is responding again")
			}
			if err := printNew(a, list, printed); err != nil {
				return err
			}
			failing, query.After = false, list.Newest
		}
		if err := retry.Sleep(ctx, watchDelay); errors.Is(err, context.Canceled) {
			return nil
		} else if err != nil {
			return err
		}
	}
}

// printNew prints, oldest first, the ceremonies in list that are not yet in printed. It records in printed when each
// ceremony was last listed, and evicts those that must have expired since.
func printNew(a *cli.App, list api.Ceremonies, printed map[string]time.Time) error {
	maps.DeleteFunc(printed, func(_ string, listed time.Time) bool { return time.Since(listed) > fsm.MaxCeremonyTTL })
	for _, c := range slices.Backward(list.Ceremonies) {
		_, known := printed[c.ID]
		printed[c.ID] = time.Now()
		if known {
			continue
		}
		err := a.PrintResultLine(c, fmt.Sprintf("%s  %s  until %s  asked by %s  %s",
			c.ID, c.Kind, words.Time(c.ExpiresAt), RequesterName(c), purpose(c)))
		if err != nil {
			return err
		}
	}
	return nil
}
