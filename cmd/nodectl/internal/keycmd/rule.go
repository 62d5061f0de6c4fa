package keycmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// keyRule returns the "nodectl key rule" commands. A rule requires M of N approvers to approve operations with a
// key.
func keyRule(a *cli.App) *cobra.Command {
	return cli.GroupCommand("rule", "manage the M-of-N approval rules of keys",
		ruleSet(a), ruleShow(a), ruleList(a), ruleRemove(a))
}

func ruleSet(a *cli.App) *cobra.Command {
	var request api.KeyRuleRequest
	var f approvecmd.CeremonyFlags
	c := &cobra.Command{
		Use: "set NAME [--approvals NUMBER]", Short: "set or change a key's rule", Args: cobra.ExactArgs(1),
		Long: `Opens a ceremony that sets an M-of-N approval rule for a key. Every signature,
decryption, key agreement and MAC then requires NUMBER approvals, as does exporting,
deleting or enabling the key, or changing its rule. The operators approve a key's
first rule. Set the rule before you create the key, so that it is never unprotected.

If the key already has a rule, the settings that you omit stay unchanged.

Specify more approvers than NUMBER. If fewer than NUMBER of them still have their own
keys, nobody can use the key or change its rule any more.

Approvers are operators, or clients with the approver role. If the rule includes such
a client, everything except key operations also requires the operators' approval. To
verify an approver's key, specify the approver as NAME=FINGERPRINT.

Approvers may approve their own requests, unless you pass --exclude-asker, which
--exclude-asker=false undoes. Requesters are identified by their key, so a person who
uses a second key is not recognised.`,
		Example: `  nodectl key rule set root-ca --approvals 2
  nodectl key rule set root-ca --approvals 2 --approvers alice,bob,carol
  nodectl key rule set release --approvals 1 --approvers bob,dana --exclude-asker`,
		RunE: func(c *cobra.Command, args []string) error {
			if request.Approvals < 1 && c.Flags().Changed("approvals") {
				return cli.WithHint("to remove a rule, run nodectl key rule remove NAME",
					usage.Errorf("--approvals must be 1 or more"))
			}
			request.Key = args[0]
			return changeRule(a, c, request, f)
		},
	}
	c.Flags().IntVar(&request.Approvals, "approvals", 0, "`NUMBER` of approvers who must sign")
	c.Flags().StringSliceVar(&request.Approvers, "approvers", nil,
		"`NAMES` of the operators and approvers who may approve; in a first rule, by default all operators")
	cli.RejectEmpty(c, "approvers")
	c.Flags().BoolVar(&request.ExcludesAsker, "exclude-asker", false,
		"do not count an approver's approval of their own request")
	f.Register(c)
	f.RegisterIfChanged(c)
	return c
}

func ruleRemove(a *cli.App) *cobra.Command {
	f := approvecmd.CeremonyFlags{IfChanged: true}
	c := &cobra.Command{
		Use: "remove NAME", Short: "remove a key's rule", Args: cobra.ExactArgs(1),
		Long:    "Opens a ceremony that removes a key's approval rule. The rule's approvers must\napprove the removal.",
		Example: `  nodectl key rule remove root-ca --reason "retired"`,
		RunE: func(c *cobra.Command, args []string) error {
			return changeRule(a, c, api.KeyRuleRequest{Key: args[0]}, f)
		},
	}
	f.Register(c)
	return c
}

// changeRule opens the ceremony that sets or removes a rule, and signs it if it matches the request. c is the command
// "set" or "remove".
func changeRule(a *cli.App, c *cobra.Command, request api.KeyRuleRequest, f approvecmd.CeremonyFlags) error {
	if err := CheckKeyName(request.Key); err != nil {
		return err
	}
	request.CeremonyTerms = f.Terms()
	open := func(op *operator.Operator, ctx context.Context, q api.KeyRuleRequest) (_ api.Ceremony, err error) {
		if c.Name() == "set" {
			if q, err = withCurrentSettings(ctx, op, q, c.Flags().Changed("exclude-asker")); err != nil {
				return api.Ceremony{}, err
			}
		}
		if q.IfChanged, err = f.ShouldSkipUnchanged(ctx, op, q.Key); err != nil {
			return api.Ceremony{}, err
		}
		return op.SetKeyRule(ctx, q)
	}
	return approvecmd.RunCeremony(a, c, f, open, request)
}

// withCurrentSettings returns q with each omitted setting taken from the key's current rule, if it has one.
// setsExclusion reports whether q.ExcludesAsker was specified.
func withCurrentSettings(
	ctx context.Context, op *operator.Operator, q api.KeyRuleRequest, setsExclusion bool,
) (api.KeyRuleRequest, error) {
	list, err := op.Client().KeyRuleList(ctx, api.KeyRuleQuery{Key: q.Key})
	if err != nil {
		return q, err
	}
	var current api.KeyRule
	if len(list.Rules) > 0 {
		current = list.Rules[0]
	}
	q.Approvals = cmp.Or(q.Approvals, current.Approvals)
	if q.Approvals == 0 { // the request would remove the rule
		return q, usage.Errorf("key %s has no rule yet, so --approvals is required", q.Key)
	}
	if !setsExclusion {
		q.ExcludesAsker = current.ExcludesAsker
	}
	if len(q.Approvers) > 0 {
		return q, nil
	}
	if len(current.Former) > 0 {
		return q, usage.Errorf("--approvers is required, because not all approvers of key %s remain: %s",
			q.Key, FormatRule(&current))
	}
	for _, approver := range current.Approvers { // the fingerprint prevents a name from selecting another key
		q.Approvers = append(q.Approvers, approver.Name+"="+approver.Fingerprint)
	}
	return q, nil
}

// FormatRule formats a rule as in "2 of alice, bob, carol", and marks the approvers who can no longer approve.
func FormatRule(rule *api.KeyRule) string {
	var names []string
	for _, approver := range rule.Approvers {
		name := approver.Name
		// rule.Former names the approvers who were removed or have expired, and rule.Ended only the expired ones.
		switch {
		case !slices.Contains(rule.Former, name): // a current approver needs no mark
		case !slices.Contains(rule.Clients, name): // an approver who is not a client was an operator
			name += " (no longer an operator)"
		case slices.Contains(rule.Ended, name): // a client that has expired
			name += " (ended)"
		default:
			name += " (removed)"
		}
		names = append(names, name)
	}
	slices.Sort(names)
	text := fmt.Sprintf("%d of %s", rule.Approvals, strings.Join(names, ", "))
	if rule.ExcludesAsker {
		text += " (excluding the requester)"
	}
	return text
}

func ruleList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Short: "list the keys that need approvals", Args: cobra.NoArgs,
		Example: "  nodectl key rule list",
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			list, err := describe.FetchAllRules(ctx,
				func(ctx context.Context, q api.KeyRuleQuery) (api.KeyRules, error) {
					var page api.KeyRules
					err := a.Call(ctx, api.KeyRuleList, q, &page)
					return page, err
				})
			if err != nil {
				return err
			}
			return a.PrintResult(list, func(w io.Writer) {
				cli.Header(w, "KEY", "APPROVALS")
				for _, rule := range list.Rules {
					cli.Row(w, rule.Key, FormatRule(&rule))
				}
			})
		},
	}
}

func ruleShow(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "show a key's rule, and which nodes have verified it",
		Args: cobra.ExactArgs(1),
		Long: `Shows a key's approval rule, and which nodes have pinned it (verified it and stored
it locally) for all versions of the key. Those nodes enforce the rule regardless of
what a Raft leader writes to the log. Check this after you set a rule, create or
rotate a key, or add a node.`,
		Example: "  nodectl key rule show root-ca",
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := CheckKeyName(args[0]); err != nil {
				return err
			}
			var list api.KeyRules
			if err := a.Call(ctx, api.KeyRuleList, api.KeyRuleQuery{Key: args[0]}, &list); err != nil {
				return err
			}
			if len(list.Rules) == 0 {
				return cli.WithHint("run nodectl key rule list to see which keys have an approval rule",
					fmt.Errorf("key %s has no rule", args[0]))
			}
			rule := &list.Rules[0]
			return a.PrintResult(rule, func(w io.Writer) {
				cli.Row(w, "key", rule.Key)
				cli.Row(w, "approvals", FormatRule(rule))
				for _, o := range rule.Approvers {
					cli.Row(w, "  approver", o.Name+" "+o.Fingerprint)
				}
				cli.Row(w, "own requests", describe.SelfApproval(rule.ExcludesAsker))
				if len(rule.Clients) > 0 {
					cli.Row(w, "operators",
						"must approve too: to enable, delete or export the key, and to change the rule")
				}
				cli.Row(w, "confirmed by", strings.Join(rule.Pinned, ", "))
				if len(rule.NotPinned) > 0 {
					cli.Row(w, "NOT CONFIRMED BY", strings.Join(rule.NotPinned, ", "))
				}
			})
		},
	}
}

func keyRequest(a *cli.App) *cobra.Command {
	var request api.KeyUsesRequest
	c := &cobra.Command{
		Use: "request NAME --count NUMBER", Short: "request approval of several operations with a key",
		Args: cobra.ExactArgs(1),
		Long: `Opens a ceremony that, once approved, lets you use a key on NUMBER inputs of your
choice until the ceremony expires. Use it for programs that sign data which approvers
cannot see in advance. For a single known input, run nodectl key sign instead, which
requests its own approval.

If a request for the same NUMBER is already open, the command reuses it. The command
fails if that request has been used, has a different reason or allows less time.`,
		Example: `  nodectl key request release --count 20 --approve-within 2h --reason "1.4"`,
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			request.Key, request.Reason = args[0], a.Approval.Reason
			request.ExpiresSeconds = int64(a.Approval.Expires / time.Second)
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				return requestUses(ctx, s, request, a.Approval.Wait)
			})
		},
	}
	c.Flags().IntVar(&request.Count, "count", 0, "`NUMBER` of different inputs, up to 1000")
	c.Flags().StringVar((*string)(&request.Verb), "for", string(api.VerbSign),
		"`OPERATION` to approve: sign, decrypt, derive or mac")
	c.MarkFlagRequired("count")
	return c
}

// requestUses opens a ceremony that approves several operations with a key and, if wait is set, polls until it is
// no longer open. A client has no permission to read ceremonies, so it polls by repeating the request with the
// ceremony's ID as the request ID. The node treats that as a retry, and returns the ceremony's current state.
func requestUses(ctx context.Context, s *cli.Session, request api.KeyUsesRequest, wait bool) error {
	var c api.Ceremony
	if err := s.Call(ctx, api.KeyUses, request, &c); err != nil {
		return err
	}
	id, err := cli.ParseRequestID(c.ID)
	if err != nil {
		return trust.ErrCeremonyMismatch
	}
	ctx = client.WithRequestID(ctx, id)
	s.App.Infof("ceremony %s is %s and expires at %s; approvers run nodectl approve %[1]s", c.ID, c.State,
		words.Time(c.ExpiresAt))

	for reported := -1; wait && c.State == api.CeremonyOpen; {
		if len(c.Approvals) != reported {
			reported = len(c.Approvals)
			s.ReportPending(ctx, api.Pending{Ceremony: c.ID, Approvals: reported, Needed: c.Needed,
				SecondsLeft: int64(time.Until(c.ExpiresAt) / time.Second)})
		}
		err := retry.Sleep(ctx, time.Second)
		if err == nil {
			err = s.CallNoProgress(ctx, api.KeyUses, request, &c)
		}
		// Continue to poll after a transient error, until the ceremony expires.
		if err != nil && (!retry.IsTransient(err) || time.Now().After(c.ExpiresAt)) {
			return cli.WithHint("this command stopped waiting, but did not cancel the ceremony; "+
				"an operator can check it with nodectl ceremony show "+c.ID, err)
		}
	}

	if c.State == api.CeremonyFailed {
		return cli.WithHint("if you still need the operations, run this command again to open a new ceremony",
			fmt.Errorf("ceremony %s ended: %s %s", c.ID, c.Outcome, describe.CeremonyDetail(c)))
	}
	return s.App.PrintCeremony(c)
}
