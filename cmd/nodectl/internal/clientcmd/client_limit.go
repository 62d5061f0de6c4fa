package clientcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func clientLimit(a *cli.App) *cobra.Command {
	var prefix, rate, hours, days, zone string
	c := &cobra.Command{
		Use:   "limit CLIENT [KEY]",
		Short: "limit how often and at which hours a client uses keys",
		Long: `Limits how often and at which hours a client can use a key. With --prefix, all matching
keys share one limit. If the client already has a limit on the same key or prefix, the
settings that you omit stay unchanged. To lift one, set it to any. An operation must
satisfy all limits that cover its key.

The rate applies to the total across all nodes, in a sliding window. Nodes that cannot
reach each other count separately. A range of hours such as 22:00-06:00 ends on the next
day. To see the current limits, run nodectl client list. See also
docs/tasks/clients.md#rate-limits-and-hours.`,
		Example: `  nodectl client limit ci release --rate 20/d
  nodectl client limit app --prefix db/ --rate 500/10s
  nodectl client limit ci --prefix "" --hours 08:00-18:00 --days mon-fri --zone Europe/Berlin
  nodectl client limit ci --prefix "" --days any`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(c *cobra.Command, args []string) error {
			var limit api.Limit
			var err error
			if limit.Keys, err = limitedKeys(c, args, prefix); err != nil {
				return err
			}
			if rate == "" && hours == "" && days == "" && zone == "" {
				return cli.WithHint("to remove a limit, use nodectl client unlimit",
					usage.Errorf("client limit requires --rate, --hours or --days"))
			}
			if limit.Count, limit.PerSeconds, err = ParseRate(rate); err != nil {
				return err
			}
			if limit.Hours, err = ParseHours(hours, days, zone); err != nil {
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				lifted := Lifted{AnyRate: rate == Any, AnyHours: hours == Any, AnyDays: days == Any}
				return setLimit(ctx, s, args[0], limit, lifted)
			})
		},
	}
	c.Flags().StringVar(&prefix, "prefix", "", "`PREFIX` of key names, instead of KEY; \"\" is every key")
	c.Flags().StringVar(&rate, "rate", "",
		"`COUNT/TIME`: at most COUNT operations in any window of TIME, such as 100/h or 5/10m; or any")
	c.Flags().StringVar(&hours, "hours", "",
		"allowed hours as `FROM-UNTIL`, such as 08:00-18:00; or any")
	c.Flags().StringVar(&days, "days", "",
		"`DAYS` on which the allowed hours start, such as mon-fri or sat,sun; or any")
	c.Flags().StringVar(&zone, "zone", "", "time `ZONE` for --hours and --days, such as Europe/Berlin or UTC")
	cli.RejectEmpty(c, "rate", "hours", "days")
	return c
}

// Any is the value that lifts the rate, the hours or the days of a limit.
const Any = "any"

// Lifted records which settings of a limit were set to [Any].
type Lifted struct{ AnyRate, AnyHours, AnyDays bool }

// MergeLimit returns the complete limit that results from change, which holds only the specified settings. A setting
// that is neither specified nor lifted comes from the limit on the same keys in existing, if there is one.
func MergeLimit(existing []api.Limit, change api.Limit, lifted Lifted) (api.Limit, error) {
	var old api.Limit
	if i := slices.IndexFunc(existing, func(l api.Limit) bool { return l.Keys == change.Keys }); i >= 0 {
		old = existing[i]
	}
	if change.Count == 0 && !lifted.AnyRate {
		change.Count, change.PerSeconds = old.Count, old.PerSeconds
	}
	hours, oldHours := *cmp.Or(change.Hours, &api.Hours{}), cmp.Or(old.Hours, &api.Hours{})
	wasAllDay := oldHours.From == dayStart && oldHours.Until == dayEnd
	if hours.From == "" && !lifted.AnyHours && !wasAllDay {
		hours.From, hours.Until = oldHours.From, oldHours.Until
	}
	if hours.Days == nil && !lifted.AnyDays {
		hours.Days = oldHours.Days
	}

	if hours.From == "" && len(hours.Days) == 0 { // the limit does not depend on the time
		if hours.Zone != "" && !lifted.AnyHours && !lifted.AnyDays {
			return change, usage.Errorf("--zone requires --hours or --days")
		}
		change.Hours = nil
		return change, nil
	}
	hours.From, hours.Until = cmp.Or(hours.From, dayStart), cmp.Or(hours.Until, dayEnd)
	hours.Zone = cmp.Or(hours.Zone, oldHours.Zone)
	if hours.Zone == "" {
		return change, usage.Errorf("--hours and --days require --zone, such as Europe/Berlin or UTC")
	}
	change.Hours = &hours
	return change, nil
}

// dayStart and dayEnd are the hours of a limit that restricts only the days.
const dayStart, dayEnd = "00:00", "24:00"

// setLimit adds or changes a client's limit, and reports any existing limit on the same keys. A limit covers key names
// regardless of case, but changes only a limit with exactly the same spelling.
func setLimit(ctx context.Context, s *cli.Session, name string, change api.Limit, lifted Lifted) error {
	existing, err := findClient(ctx, s, name)
	if err != nil {
		return err
	}
	before := existing.Limits
	limit, err := MergeLimit(before, change, lifted)
	if err != nil {
		return err
	}
	if limit.Count == 0 && limit.Hours == nil {
		return cli.WithHint("to remove a limit, use nodectl client unlimit",
			usage.Errorf("a limit requires --rate, --hours or --days"))
	}
	if existing.Name != "" { // otherwise the node reports that the client does not exist
		if err := checkLimitedKey(ctx, s, limit, before); err != nil {
			return err
		}
	}
	var client api.Client
	if err := s.Call(ctx, api.ClientLimit, api.ClientLimitRequest{Client: name, Limit: limit}, &client); err != nil {
		return err
	}
	for _, l := range before {
		if l.Keys == limit.Keys {
			s.App.Infof("this changes the client's limit on %s, which was: %s", l.Keys, formatLimit(l))
		} else if strings.EqualFold(l.Keys, limit.Keys) {
			s.App.Infof("warning: the client's limit on %s covers the same keys, and still applies: %s; "+
				"if the new limit should replace it, remove the old one with nodectl client unlimit",
				l.Keys, formatLimit(l))
		}
	}
	return s.App.PrintResult(client, func(w io.Writer) { printLimits(w, client) })
}

// findClient returns the client with the given name or fingerprint, or the zero Client if there is none.
func findClient(ctx context.Context, s *cli.Session, client string) (api.Client, error) {
	var list api.Clients
	if _, err := s.Do(ctx, api.ClientList, nil, &list); err != nil {
		return api.Client{}, err
	}
	for _, c := range list.Clients {
		if c.Name == client || c.Fingerprint == client {
			return c, nil
		}
	}
	return api.Client{}, nil
}

func formatLimit(l api.Limit) string {
	var parts []string
	if l.Count > 0 {
		parts = append(parts, FormatRate(l))
	}
	if l.Hours != nil {
		parts = append(parts, l.Hours.String())
	}
	return strings.Join(parts, " and ")
}

// FormatRate formats the limit's rate in the syntax that [ParseRate] accepts.
func FormatRate(l api.Limit) string {
	return fmt.Sprintf("%d/%s", l.Count, api.FormatSeconds(l.PerSeconds))
}

func clientUnlimit(a *cli.App) *cobra.Command {
	var prefix string
	c := &cobra.Command{
		Use:   "unlimit CLIENT [KEY]",
		Short: "remove a client's limit on a key or a prefix",
		Example: `  nodectl client unlimit ci release
  nodectl client unlimit app --prefix db/`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			keys, err := limitedKeys(c, args, prefix)
			if err != nil {
				return err
			}
			var client api.Client
			request := api.ClientUnlimitRequest{Client: args[0], Keys: keys}
			if err := a.Call(ctx, api.ClientUnlimit, request, &client); err != nil {
				return hints.WrapIfCode(api.CodeNotFound, "run nodectl client list to see the limits", err)
			}
			a.Infof("removed the limit of %s on %s", client.Name, keys)
			return a.PrintResult(client, func(w io.Writer) { printLimits(w, client) })
		},
	}
	c.Flags().StringVar(&prefix, "prefix", "", "`PREFIX` of key names, instead of KEY; \"\" is every key")
	return c
}

// limitedKeys returns the value for Limit.Keys: either the KEY argument, or --prefix followed by "*".
// Exactly one of the two must be given.
func limitedKeys(c *cobra.Command, args []string, prefix string) (string, error) {
	switch hasKey, hasPrefix := len(args) == 2, c.Flags().Changed("prefix"); {
	case hasKey == hasPrefix: // both or neither
		return "", cli.WithHint(`pass --prefix "" to select all keys`,
			usage.Errorf("client %s requires either a key name after the client or --prefix, not both", c.Name()))
	case hasKey:
		return args[1], nil
	}
	return strings.TrimSuffix(prefix, "*") + "*", nil
}

// checkLimitedKey refuses a new limit on a key that does not exist, because a misspelt name would leave the intended
// key without its limit. It warns of a rate on a key with an approval rule, because rates do not count approved
// operations. before holds the client's current limits.
func checkLimitedKey(ctx context.Context, s *cli.Session, limit api.Limit, before []api.Limit) error {
	keys := limit.Keys
	if strings.HasSuffix(keys, "*") {
		return nil
	}
	var key api.Key
	err := s.Call(ctx, api.KeyShow, api.KeyQuery{Key: keys}, &key) // errors other than "not found" are ignored
	if key.Rule != nil && limit.Count > 0 {
		s.App.Infof("warning: key %s requires approvals, and approved operations do not count towards a rate limit", keys)
	}
	isOld := slices.ContainsFunc(before, func(l api.Limit) bool { return strings.EqualFold(l.Keys, keys) })
	if !isOld && errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return cli.WithHint("correct the name; to limit all keys that start with it, including later ones, use --prefix",
			err)
	}
	return nil
}

// ParseRate parses a rate of the form COUNT/TIME, such as "5/10m" or "100/h". For an empty string or
// [Any], it returns zeros.
func ParseRate(text string) (count, seconds int64, err error) {
	if text == "" || text == Any {
		return 0, 0, nil
	}
	number, per, _ := strings.Cut(text, "/")
	count, err = strconv.ParseInt(strings.TrimSpace(number), 10, 64)
	if per = strings.TrimSpace(per); err != nil || count < 1 || per == "" {
		return 0, 0, usage.Errorf(
			"--rate %.40q: must be COUNT/TIME with a COUNT above 0, such as 100/h or 5/10m", text)
	}
	if startsWithUnit := per[0] > '9'; startsWithUnit { // "h" means "1h"; letters sort after digits
		per = "1" + per
	}
	period, err := usage.ParseDuration(per)
	if err != nil {
		return 0, 0, usage.Errorf("--rate %.40q: %v", text, err)
	}
	if period < time.Second || period%time.Second != 0 {
		return 0, 0, usage.Errorf("--rate %.40q: the time must be whole seconds, and at least 1s", text)
	}
	return count, int64(period / time.Second), nil
}

// ParseHours parses the values of --hours, --days and --zone, for [MergeLimit]. A value that is empty or [Any] leaves
// its fields empty, and the result is nil if all do. Validating the times and the zone is left to the node.
func ParseHours(span, days, zone string) (*api.Hours, error) {
	names, err := parseDays(days)
	if err != nil {
		return nil, err
	}
	if span == "" || span == Any {
		if names == nil && zone == "" {
			return nil, nil
		}
		return &api.Hours{Days: names, Zone: zone}, nil
	}
	from, until, ok := strings.Cut(span, "-")
	if !ok {
		return nil, usage.Errorf("--hours %.40q: must be a time range, such as 08:00-18:00", span)
	}
	withMinutes := func(text string) string {
		if text = strings.TrimSpace(text); !strings.Contains(text, ":") {
			return text + ":00"
		}
		return text
	}
	return &api.Hours{Days: names, From: withMinutes(from), Until: withMinutes(until), Zone: zone}, nil
}

// parseDays expands a comma-separated list of days and ranges into three-letter day names. A range may
// wrap around the end of the week, as in "fri-mon".
func parseDays(text string) (names []string, err error) {
	if text == "" || text == Any {
		return nil, nil
	}
	week := []string{"monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"}
	index := func(name string) int {
		name = strings.TrimSpace(name)
		return slices.IndexFunc(week, func(day string) bool { return len(name) >= 3 && strings.HasPrefix(day, name) })
	}
	for part := range strings.SplitSeq(strings.ToLower(text), ",") {
		from, until, isRange := strings.Cut(part, "-")
		if !isRange {
			until = from
		}
		first, last := index(from), index(until)
		if first < 0 || last < 0 {
			return nil, usage.Errorf(
				"--days %.40q: each day must be mon, tue, wed, thu, fri, sat or sun, as in mon-fri or sat,sun", text)
		}
		for i := range (last-first+7)%7 + 1 { // the number of days from first to last, inclusive
			names = append(names, week[(first+i)%7][:3])
		}
	}
	return names, nil
}

// printLimits prints a table of the clients' limits, if there are any.
func printLimits(w io.Writer, clients ...api.Client) {
	if !slices.ContainsFunc(clients, hasLimits) {
		return
	}
	cli.Header(w, "CLIENT", "KEYS", "RATE", "USED", "HOURS")
	for _, c := range clients {
		for _, l := range c.Limits {
			rate, used, hours := "", "", ""
			if l.Count > 0 {
				rate, used = FormatRate(l), fmt.Sprint(l.Used)
			}
			if l.Hours != nil {
				hours = l.Hours.String()
			}
			cli.Row(w, c.Name, l.Keys, rate, used, hours)
		}
	}
}

func hasLimits(c api.Client) bool { return len(c.Limits) > 0 }
