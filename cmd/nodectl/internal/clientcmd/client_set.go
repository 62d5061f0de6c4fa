package clientcmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func clientSet(a *cli.App) *cobra.Command {
	var request api.ClientSetRequest
	var login loginFlags
	var verbs, addVerbs, removeVerbs []string
	c := &cobra.Command{
		Use:   "set CLIENT",
		Short: "change a client's prefixes, permissions, expiry or login, and keep its limits",
		Long: `Changes a user's permissions without interrupting its work. Its limits and their
counters are preserved. --prefix and --verbs replace the current lists, and the add and
remove flags change single entries. Every permission applies to every prefix.

--valid-for sets a new expiry, counted from the time of the change. It works for clients
of any role, even expired ones, and does not change a client's token.

For a login, you can also change the issuer's keys and the session length. Reducing the
length ends all existing sessions, but other changes do not. If an issuer's key was
stolen, remove the client.`,
		Example: `  nodectl client set app --add-verbs decrypt --add-prefix mail/
  nodectl client set app --remove-verbs manage
  nodectl client set app --prefix db/ --verbs sign,list
  nodectl client set app --valid-for 90d
  nodectl client set shop --issuer-keys jwks.json`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) (err error) {
			request.Client = args[0]
			permissionArgs := slices.Concat(
				request.Prefixes, request.AddPrefixes, request.RemovePrefixes, verbs, addVerbs, removeVerbs)
			setsExpiry := c.Flags().Changed("valid-for")
			request.Forever = setsExpiry && request.ValidForSeconds == 0 // "--valid-for forever" is parsed as 0
			changesLogin := login.countKeySources() > 0 || c.Flags().Changed("session-length")
			if login.countKeySources() > 1 {
				return usage.Errorf("specify only one of --issuer-keys, --jwks-url and --discovery-url")
			} else if len(permissionArgs) == 0 && !setsExpiry && !changesLogin {
				return usage.Errorf(
					"client set requires at least one of --prefix, --verbs, their add and remove variants, " +
						"--valid-for, --issuer-keys, --jwks-url, --discovery-url and --session-length")
			}

			if request.Verbs, err = cli.ParseVerbs(verbs); err != nil {
				return err
			}
			if request.AddVerbs, err = cli.ParseVerbs(addVerbs); err != nil {
				return err
			}
			if request.RemoveVerbs, err = cli.ParseVerbs(removeVerbs); err != nil {
				return err
			}
			if err := checkPrefixes(a, slices.Concat(request.Prefixes, request.AddPrefixes)); err != nil {
				return err
			}

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				if changesLogin {
					if request.Login, err = login.buildChange(ctx, a, c.Flags().Changed("session-length")); err != nil {
						return err
					}
				}
				var change api.ClientChange
				if err := s.Call(ctx, api.ClientSet, request, &change); err != nil {
					return hints.WrapIfCode(api.CodeNotFound,
						"run nodectl client list to see the clients and their prefixes", err)
				}
				for _, line := range describeChanges(change.Before, change.After) {
					a.Infof("%s", line)
				}
				warnAboutLogin(a, change.After.Login)
				login.printJWKSHostNote(a)
				return a.PrintResult(change, func(w io.Writer) { printClients(w, []api.Client{change.After}) })
			})
		},
	}
	c.Flags().StringArrayVar(&request.Prefixes, "prefix", nil,
		"`PREFIX` that replaces the current ones; repeatable; \"\" is every key")
	c.Flags().StringArrayVar(&request.AddPrefixes, "add-prefix", nil,
		"`PREFIX` to add; repeatable; \"\" is every key")
	c.Flags().StringArrayVar(&request.RemovePrefixes, "remove-prefix", nil, "`PREFIX` to remove; repeatable")
	c.Flags().StringSliceVar(&verbs, "verbs", nil,
		"permissions (`VERBS`) that replace the current ones, comma separated, or all")
	c.Flags().StringSliceVar(&addVerbs, "add-verbs", nil, "permissions (`VERBS`) to add, comma separated")
	c.Flags().StringSliceVar(&removeVerbs, "remove-verbs", nil, "permissions (`VERBS`) to remove, comma separated")
	cli.RejectEmpty(c, "verbs", "remove-verbs")
	addValidForFlag(c, &request.ValidForSeconds)
	login.addFlags(c)
	return c
}

// describeChanges returns lines that describe how a client has changed. It also points out two results
// that may be unintended: a removed prefix that a shorter one still covers, and a new prefix that escapes
// the client's limits on the rate and hours of its operations.
func describeChanges(before, after api.Client) (lines []string) {
	gained, lost := without(after.Prefixes, before.Prefixes), without(before.Prefixes, after.Prefixes)
	add := func(what, list string) {
		if list != "" {
			lines = append(lines, fmt.Sprintf("%s %s: %s", after.Name, what, list))
		}
	}
	add("gets the prefixes", describe.Prefixes(gained))
	add("loses the prefixes", describe.Prefixes(lost))
	add("gets the verbs", describe.JoinVerbs(without(after.Verbs, before.Verbs)))
	add("loses the verbs", describe.JoinVerbs(without(before.Verbs, after.Verbs)))
	if formatExpiry(before) != formatExpiry(after) {
		add("now expires", formatExpiry(after))
	}
	for _, row := range describe.LoginChange(before.Login, after.Login) { // each row is a label and a value
		lines = append(lines, row[0]+": "+row[1])
	}
	if len(lines) == 0 {
		return []string{after.Name + " already has these permissions"}
	}

	for _, prefix := range lost {
		if slices.ContainsFunc(after.Prefixes, func(other string) bool { return strings.HasPrefix(prefix, other) }) {
			lines = append(lines,
				fmt.Sprintf("note: the client can still use the keys under %s through a shorter prefix", prefix))
		}
	}
	for _, prefix := range gained {
		coversPrefix := func(l api.Limit) bool { // l.Keys is either one key's name or a prefix followed by "*"
			return strings.HasSuffix(l.Keys, "*") && (&fsm.UseLimit{Keys: l.Keys}).Covers(prefix)
		}
		if hasLimits(after) && !slices.ContainsFunc(after.Limits, coversPrefix) {
			lines = append(lines, fmt.Sprintf(
				"warning: none of the client's limits covers all of %s*; add one with nodectl client limit", prefix))
		}
	}
	return lines
}

// without returns the elements of all that are not in some.
func without[T comparable](all, some []T) []T {
	return slices.DeleteFunc(slices.Clone(all), func(x T) bool { return slices.Contains(some, x) })
}
