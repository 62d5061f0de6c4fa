package keycmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// keyOutput is the JSON output for a key.
type keyOutput struct {
	api.Key
	LastUses *api.LastUses `json:"last_uses,omitempty"`
}

func showKey(a *cli.App, key api.Key) error { return showKeyWithUses(a, key, nil) }

// showKeyWithUses prints a key and any warnings about it. uses may be nil, and appears only in JSON output. For
// text output, the caller prints the last uses on stderr.
func showKeyWithUses(a *cli.App, key api.Key, uses *api.LastUses) error {
	warnIfSingleEligibleDevice(a, key)
	warnIfUnusable(a, key)
	return a.PrintResult(keyOutput{key, uses}, func(w io.Writer) {
		cli.Row(w, "name", key.Name)
		cli.Row(w, "type", key.Type)
		cli.Row(w, "usage", describe.JoinVerbs(key.Usage))
		cli.Row(w, "labels", formatLabels(key.Labels))
		if len(key.Clients) > 0 {
			cli.Row(w, "clients", "only "+strings.Join(key.Clients, ", "))
		}
		if key.Rule != nil {
			cli.Row(w, "approvals", FormatRule(key.Rule))
		}
		showOptions(w, key.KeyOptions)
		if text := formatSchedule(key); text != "" {
			cli.Row(w, "rotated", text)
		}
		cli.Row(w, "created", words.Time(key.CreatedAt))
		if key.Omitted > 0 {
			cli.Row(w, "not shown", fmt.Sprintf("%s; nodectl key show %s@VERSION shows one",
				words.Count(key.Omitted, "old destroyed version"), key.Name))
		}
		for _, v := range key.Versions {
			cli.Row(w, fmt.Sprintf("version %d", v.Number), describe.VersionState(v))
		}
	})
}

// warnIfSingleEligibleDevice warns if only one device can hold the newest version of key. If that device fails,
// the cluster's wrapped copy is useless without another device of the same kind. The API calls the eligible
// devices "homes".
func warnIfSingleEligibleDevice(a *cli.App, key api.Key) {
	if len(key.Versions) == 0 {
		return
	}
	v := key.Versions[len(key.Versions)-1]
	switch {
	case len(v.Homes) != 1 || v.DeleteAt != nil:
		// The version does not depend on a single device, or is scheduled for deletion anyway.
	case len(v.LaterHomes) > 0: // devices that become eligible once a rekey has provisioned them
		a.Infof("warning: only the device of %s can hold %s@%d until the rekey has reprovisioned %s; "+
			"to continue the rekey, run nodectl cluster change --rekey",
			v.Homes[0], key.Name, v.Number, strings.Join(v.LaterHomes, ", "))
	default:
		a.Infof("warning: only the device of %s can hold %s@%d. If that device fails, "+
			"the key can be restored only into a device that supports %s and the wrapping format %s",
			v.Homes[0], key.Name, v.Number, key.Type, v.BlobKind)
		a.Infof("note: to prevent an outage, give a second node such a device, or keep one as a spare " +
			"(see docs/reference/devices.md)")
	}
}

func formatLabels(labels map[string]string) string {
	var parts []string
	for name, value := range labels {
		parts = append(parts, name+"="+value)
	}
	return sortAndJoin(parts)
}

func keyList(a *cli.App) *cobra.Command {
	var query api.KeyListQuery
	var limit int
	c := &cobra.Command{
		Use: "list", Short: "list keys by name", Args: cobra.NoArgs,
		Long: `Lists the keys that you may see, with the number and the states of their versions.

--prefix and --label filter the list; if you pass both, a key must match both.
--label NAME matches any value of that label. All matching keys are listed unless
you pass --limit. To get the next page, pass the last listed name to --after.

A version is "destroying" until every device has confirmed that it has erased it.
It then becomes "destroyed", or "destroyed except" if an operator waived some
confirmations. A "weak" version can be guessed, and must be replaced. nodectl key
show reports which confirmations are missing, and why a version is weak.`,
		Example: `  nodectl key list --prefix db/ --label owner=storage
  nodectl key list --limit 50 --after db/tables-2025`,
		RunE: func(c *cobra.Command, _ []string) error {
			if limit < 0 {
				return usage.Errorf("--limit must be 0 or more")
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) (err error) {
				if query.Client != "" {
					if query.Client, err = resolveListedClient(ctx, s, query.Client); err != nil {
						return err
					}
				}
				query.Limit = api.MaxPage
				if limit > 0 && limit < query.Limit {
					query.Limit = limit
				}
				return printKeys(ctx, s, query, limit)
			})
		},
	}
	c.Flags().StringVar(&query.Prefix, "prefix", "", "only keys whose names begin with `PREFIX`")
	c.Flags().StringVar(&query.After, "after", "", "start the list after the key with this `NAME`")
	c.Flags().StringVar(&query.Label, "label", "", "only keys with this label, as `NAME` or NAME=VALUE")
	c.Flags().StringVar(&query.Client, "client", "", "only keys that list this `CLIENT` (name or fingerprint)")
	c.Flags().BoolVar(&query.Older, "older", false,
		"only keys with a version that predates the current DKEK, which a former DKEK can decrypt from an old backup")
	c.Flags().IntVar(&limit, "limit", 0, "maximum `NUMBER` of keys to list; 0 lists all")
	return c
}

// FormatVersionStates summarises the states of a key's versions, as in "enabled" or "2 enabled, 1 destroyed, 1
// weak". A weak version can be guessed. An "older" version predates the rekey that introduced the current DKEK.
func FormatVersionStates(k api.Key) string {
	weak, older := 0, 0
	for _, v := range k.Versions {
		if v.Weak != "" && !v.Gone() {
			weak++
		}
		if v.Older {
			older++
		}
	}
	text := formatStateCounts(k)
	if weak > 0 {
		text += fmt.Sprintf(", %d weak", weak)
	}
	if older > 0 {
		text += fmt.Sprintf(", %d older than the DKEK", older)
	}
	return text
}

// formatDeleters returns a suffix for the STATES column that names who requested the key's pending deletions, or
// "" if none is pending.
func formatDeleters(k api.Key) string {
	var names []string
	for _, v := range k.Versions {
		if name := v.Deleted.String(); v.DeleteAt != nil && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	if len(names) == 0 {
		return ""
	}
	return " (deleted by: " + strings.Join(names, "; ") + ")"
}

// formatStateCounts lists the number of versions in each state. If all have the same state, it returns just that
// state.
func formatStateCounts(k api.Key) string {
	var parts []string
	for _, state := range api.VersionStates() {
		n := 0
		if state == api.VersionDestroyed {
			n = k.Omitted // old destroyed versions that k.Versions leaves out
		}
		for _, v := range k.Versions {
			if v.State == state {
				n++
			}
		}
		switch {
		case n > 0 && n == len(k.Versions)+k.Omitted:
			return state
		case n > 0:
			parts = append(parts, fmt.Sprintf("%d %s", n, state))
		}
	}
	return strings.Join(parts, ", ")
}

func keyShow(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "show a key and its versions", Args: cobra.ExactArgs(1),
		Long: `Shows a key and its versions. Operators, auditors and clients with the manage
permission also see who last used the key, and which nodes could not be checked. This
report is printed on stderr or, with -o json, in the field last_uses.`,
		Example: "  nodectl key show tables-2026",
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				var key api.Key
				if err := s.Call(ctx, api.KeyShow, api.KeyQuery{Key: args[0]}, &key); err != nil {
					return err
				}
				report := fetchLastUses(ctx, s, args[0])
				err := showKeyWithUses(a, key, report.Uses)
				if a.Output != "json" {
					report.print(a, "note")
				}
				return err
			})
		},
	}
}
