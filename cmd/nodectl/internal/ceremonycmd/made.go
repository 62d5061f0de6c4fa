package ceremonycmd

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// madeNamed is how many deletions of one operator, and how many changes of each other kind, a removal names.
const madeNamed = 20

func operatorMade(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "made [NAME|FINGERPRINT]",
		Short: "list what an operator made or changed, and is still in effect",
		Long: `Lists what an operator has made or accepted, and is still there: clients, join
tokens, pending deletions, and members that joined by that operator's tokens.
It also lists the other lasting changes by the operator and by those clients, such
as schedules, imports, certificates, limits and disabled keys, from the newest
10,000 audit records. Without a name it lists those of all former operators.`,
		Example: `  nodectl operator made carol
  nodectl operator made`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			var query api.MadeQuery
			if len(args) == 1 {
				query.Operator = args[0]
			}
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				var made api.Made
				if err := s.Call(ctx, api.OperatorMade, query, &made); err != nil {
					return err
				}
				for _, note := range notKnown(made) {
					defer a.Say("note: %s", note)
				}
				return a.Show(made, func(w io.Writer) {
					cli.Head(w, "KIND", "NAME", "DETAILS")
					for _, item := range itemsOf(made, api.MaxPage) {
						cli.Row(w, item.kind, item.name, item.details)
					}
				})
			})
		},
	}
}

func operatorAccept(a *cli.App) *cobra.Command {
	var request api.AcceptRequest
	c := &cobra.Command{
		Use:   "accept --client NAME | --deletion KEY",
		Short: "let a former operator's client or pending deletion stand",
		Long: `Lets a client or a pending deletion of a former operator stand, in your name, so
that cluster status no longer warns of it. The client keeps its rights, and the
key is destroyed when its wait is over. To undo them instead, use nodectl client
remove or nodectl key undelete.

Accept a client only if the former operator cannot have its private key.`,
		Example: `  nodectl operator accept --client app
  nodectl operator accept --deletion db/old@1`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if (request.Client == "") == (request.Deletion == "") {
				return cli.Usage("operator accept wants either --client or --deletion")
			}
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				var ack api.Ack
				if err := s.Call(ctx, api.OperatorAccept, request, &ack); err != nil {
					return cli.RefusedWith(api.CodeWrongState, "nodectl operator made lists what is left to accept", err)
				}
				if request.Client != "" {
					return a.Done(ack, "accepted client %s: it keeps its rights", request.Client)
				}
				return a.Done(ack, "accepted the deletion of %s: it is destroyed when its wait is over", request.Deletion)
			})
		},
	}
	c.Flags().StringVar(&request.Client, "client", "", "`NAME` or fingerprint of the client")
	c.Flags().StringVar(&request.Deletion, "deletion", "", "`KEY` or KEY@VERSION whose deletion goes on")
	return c
}

type madeItem struct{ kind, name, details string }

func itemsOf(made api.Made, most int) (items []madeItem) {
	for _, t := range made.Tokens {
		items = append(items, madeItem{"join token", t.Name, fmt.Sprintf("made by %v, until %s", t.Made, cli.When(t.ExpiresAt))})
	}
	for _, c := range made.Clients {
		rights := string(c.Role)
		if c.Role == api.User {
			rights = cli.JoinVerbs(c.Verbs) + " on " + cli.Prefixes(c.Prefixes).Terminal
		}
		items = append(items, madeItem{"client", c.Name, fmt.Sprintf("%s; added by %v; rights from %v", rights, c.Added, c.Granted)})
	}
	named := made.Deletions[:min(len(made.Deletions), most)]
	for _, d := range named {
		items = append(items, madeItem{"deletion", d.Key, fmt.Sprintf("due at %s; asked for by %v", cli.When(d.DeleteAt), d.Deleted)})
	}
	if more := len(made.Deletions) - len(named) + made.MoreDeletions; more > 0 {
		items = append(items, madeItem{"deletion", fmt.Sprintf("of %d more", more), "see nodectl key list"})
	}
	for _, m := range made.Members {
		items = append(items, madeItem{"member", m.Name, fmt.Sprintf("joined by a token of %v", m.Token)})
	}
	return append(items, changeItems(made, most)...)
}

// changeItems names the first changes of each kind, and counts the others.
func changeItems(made api.Made, most int) (items []madeItem) {
	counts := map[string]int{}
	for _, c := range made.Changes {
		if counts[c.Kind]++; counts[c.Kind] > most {
			continue
		}
		origin := "its author is not known"
		if c.At != nil {
			origin = fmt.Sprintf("%s by %v at %s", c.Action, c.Made, cli.When(*c.At))
		}
		items = append(items, madeItem{c.Kind, c.Target, origin + "; if it is not wanted: " + c.Advice})
	}
	for _, kind := range slices.Sorted(maps.Keys(counts)) {
		if more := max(counts[kind]-most, 0) + made.MoreChanges[kind]; more > 0 {
			items = append(items, madeItem{kind, fmt.Sprintf("and %d more", more), "see nodectl audit"})
		}
	}
	return items
}

// notKnown says what the list may lack.
func notKnown(made api.Made) (notes []string) {
	if made.NotKnown > 0 {
		notes = append(notes, words.Count(made.NotKnown, "older client, join token or deletion does", "older clients, join tokens or deletions do")+
			" not say who made it: check nodectl client list, nodectl cluster token list and nodectl key list")
	}
	if made.ChangesSince != nil {
		notes = append(notes, "of the time before "+cli.When(*made.ChangesSince)+", only clients, join tokens, deletions, members and schedules are listed: "+
			"look for other changes with nodectl audit --actor NAME")
	}
	return notes
}

// removedBy returns the fingerprints of the operators whom a govern ceremony removes from set. It returns
// none for a ceremony under another set.
func removedBy(set fsm.OperatorSet, open *fsm.Open) (removed []string) {
	if open.Govern != set.Ref() {
		return nil
	}
	for _, o := range set.Operators {
		if _, stays := (fsm.OperatorSet{Operators: open.Proposal.Operators}).Find(o.Fingerprint()); !stays {
			removed = append(removed, o.Fingerprint().String())
		}
	}
	return removed
}

// leftBy returns, as labels and texts, what ends with the removal of operators and what stays, by the node's word.
// A failure is only a note: it must not prevent a removal.
func leftBy(ctx context.Context, s *cli.Session, removed []string) (rows [][2]string) {
	var made api.Made
	for _, operator := range removed {
		made = api.Made{}
		if _, err := s.Do(ctx, api.OperatorMade, api.MadeQuery{Operator: operator}, &made); err != nil {
			return append(rows, [2]string{"note", "the node does not say what the operator made: check clients, join tokens and pending deletions"})
		}
		for i, item := range itemsOf(made, madeNamed) {
			label := "left behind"
			if i < len(made.Tokens) {
				label = "ends too"
			}
			rows = append(rows, [2]string{label, fmt.Sprintf("%s %s: %s", item.kind, item.name, item.details)})
		}
	}
	for _, note := range notKnown(made) {
		rows = append(rows, [2]string{"note", note})
	}
	return rows
}

// sayLeft prints the rows of leftBy, and reports whether there are any.
func sayLeft(ctx context.Context, s *cli.Session, removed []string) bool {
	rows := leftBy(ctx, s, removed)
	for _, row := range rows {
		s.App.Say("%s: %s", row[0], row[1])
	}
	return len(rows) > 0
}

// sayLeftAfter lists what operators have left behind, if the request removed any and its ceremony is done.
func sayLeftAfter(ctx context.Context, s *cli.Session, request any, c api.Ceremony) {
	if govern, ok := request.(api.GovernRequest); ok && c.State == api.CeremonyDone && sayLeft(ctx, s, govern.Remove) {
		s.App.Say("the removal is done: undo what you do not want, and let the other clients and deletions stand with nodectl operator accept")
	}
}
