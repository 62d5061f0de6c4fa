package ceremonycmd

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
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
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
		Use: "list", Short: "list open ceremonies, or all, newest first", Args: cobra.NoArgs,
		Example: "  nodectl ceremony list --mine\n  nodectl ceremony list --all",
		RunE: func(c *cobra.Command, _ []string) error {
			if all && mine {
				return cli.UsageErrorf("--mine lists only open ceremonies, and cannot be used with --all")
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			var list api.Ceremonies
			query := api.CeremonyListQuery{Open: !all, Mine: mine, Limit: api.MaxPage}
			if err := a.Call(ctx, api.CeremonyList, query, &list); err != nil {
				return err
			}
			if list.More || len(list.Ceremonies) >= api.MaxPage {
				// The note is deferred so that it appears below the table.
				defer a.Infof("only the newest %d ceremonies are shown: omit --all to list every open one, "+
					"or run nodectl audit to see older ones", len(list.Ceremonies))
			}
			return a.PrintResult(list, func(w io.Writer) {
				cli.Header(w, cli.Column{Name: "ID", ID: true}, "KIND", "STATE", "APPROVALS",
					cli.Column{Name: "EXPIRES", Optional: 1},
					"REQUESTER", "REASON")
				for _, ceremony := range list.Ceremonies {
					cli.Row(w, ceremony.ID, ceremony.Kind, describe.CeremonyState(ceremony),
						fmt.Sprintf("%d/%d", len(ceremony.Approvals), ceremony.Needed),
						words.Time(ceremony.ExpiresAt), RequesterName(ceremony), purpose(ceremony))
				}
			})
		},
	}
	c.Flags().BoolVar(&all, "all", false, "also list ceremonies that have ended")
	c.Flags().BoolVar(&mine, "mine", false, "list only ceremonies that are waiting for your approval")
	return c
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
		Use: "watch", Short: "watch for ceremonies that need your approval", Args: cobra.NoArgs,
		Long: `Prints the ceremonies that are waiting for your approval, and then each new one as
it is opened. With --output json, each ceremony is one line of JSON.

The command runs until you interrupt it or your key is removed. If the cluster is
unreachable or has no quorum, it prints one warning and keeps retrying.`,
		Example: "  nodectl ceremony watch\n  nodectl ceremony watch --output json",
		RunE: func(c *cobra.Command, _ []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				return watch(ctx, a, func(q api.CeremonyListQuery) (list api.Ceremonies, err error) {
					_, err = s.Do(ctx, api.CeremonyList, q, &list)
					return list, err
				})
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
