// Package clientcmd is nodectl client.
package clientcmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/describe"
	"github.com/keycustodian/keycustodian/internal/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// Command returns nodectl client.
func Command(a *cli.App) *cobra.Command {
	guarded := func(c *cobra.Command) *cobra.Command { return a.Lasting(a.Guarded(a.Repeats(c))) }
	return cli.Noun("client", "programs and auditors that use the cluster",
		clientNew(a), guarded(clientAdd(a)), clientList(a),
		guarded(clientSet(a)), guarded(clientLimit(a)), guarded(clientUnlimit(a)), clientRemove(a))
}

func clientNew(a *cli.App) *cobra.Command {
	return a.NewKeyCommand("client", "make a key for a client", "nodectl client add",
		`  nodectl client new --out app.pem
  nodectl client new --out reviewer.pem --passphrase prompt`)
}

func clientAdd(a *cli.App) *cobra.Command {
	var request api.ClientAddRequest
	var keyPath, role string
	var verbs []string
	c := &cobra.Command{
		Use:   "add --name NAME --public FILE.pub --role user|auditor|approver",
		Short: "register a client's public key with its rights",
		Long: `Registers a client's public key, which nodectl client new makes, with its rights.
A user may use these verbs on the keys under its prefixes. An auditor may only
read. An approver may only approve and deny for the keys whose rules name it.
An operator may also do what a user may.

Verbs: create sign verify encrypt decrypt derive mac rotate manage list random.`,
		Example: `  nodectl client add --name app --public app.pem.pub --role user --prefix db/ --verbs sign,verify,list
  nodectl client add --name reviewer --public reviewer.pem.pub --role auditor`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if len(args) == 1 { // as operator add takes it
				if keyPath != "" {
					return cli.Usage("want one file with a public key, and the client's name in --name")
				}
				keyPath = args[0]
			}
			if request.Name == "" {
				return cli.Usage("client add wants --name NAME")
			}
			if err := cli.CheckName(request.Name); err != nil {
				return err
			}
			request.Role = api.Who(role)
			switch {
			case keyPath == "":
				return cli.Usage("client add wants --public FILE.pub")
			case role != "user" && role != "auditor" && role != "approver":
				return cli.Usage("role %.40q is not user, auditor or approver", role)
			case role == "approver" && (len(verbs) > 0 || len(request.Prefixes) > 0):
				return cli.Hint("nodectl key rule set --approvers names it for a key",
					cli.Usage("an approver has no verbs and no prefixes"))
			case role == "auditor" && (len(verbs) > 0 || len(request.Prefixes) > 0):
				return cli.Usage("an auditor reads: it has no verbs and no prefixes")
			case role == "user" && (len(verbs) == 0 || len(request.Prefixes) == 0):
				return cli.Hint(`--prefix "" is every key, --verbs all is every verb`,
					cli.Usage("a user wants --prefix and --verbs"))
			}
			var err error
			if request.Verbs, err = cli.ParseVerbs(verbs); err != nil {
				return err
			}
			if _, request.Public, err = a.ReadPublic(ctx, keyPath, cli.PublicKeyHint); err != nil {
				return err
			}
			var added api.Client
			if err := a.Ask(ctx, api.ClientAdd, request, &added); err != nil {
				return hints.ForCode(api.CodeExists,
					"nodectl client set changes the rights of a client; for a new one choose another name and key, "+
						"or free them with nodectl client remove", err)
			}
			a.Say("added %s %s", added.Role, added.Name)
			return a.Show(added, func(w io.Writer) { cli.Row(w, added.Fingerprint) })
		},
	}
	c.Flags().StringVar(&request.Name, "name", "", "`NAME` of the client")
	c.Flags().StringVar(&keyPath, "public", "", "`FILE` with the client's public key")
	c.Flags().StringVar(&role, "role", "user", "`ROLE`: user, auditor or approver")
	c.Flags().StringArrayVar(&request.Prefixes, "prefix", nil, "`PREFIX` of key names; again for more")
	c.Flags().StringSliceVar(&verbs, "verbs", nil, "`VERBS`, comma separated, or all")
	return c
}

func clientList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Short: "list users, auditors and approvers, and their limits", Args: cobra.NoArgs,
		Example: `  nodectl client list`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var list api.Clients
			if err := a.Ask(ctx, api.ClientList, nil, &list); err != nil {
				return err
			}
			return a.Show(list, func(w io.Writer) { showClients(w, list.Clients) })
		},
	}
}

func showClients(w io.Writer, clients []api.Client) {
	cli.Head(w, "NAME", "ROLE", "PREFIXES", "VERBS", cli.Column{Name: "FINGERPRINT", Optional: 3},
		cli.Column{Name: "ADDED-BY", Plain: "ADDED BY", Optional: 1},
		cli.Column{Name: "RIGHTS-FROM", Plain: "RIGHTS FROM", Optional: 2})
	for _, c := range clients {
		cli.Row(w, c.Name, c.Role, cli.Prefixes(c.Prefixes), verbsOf(c), c.Fingerprint, c.Added, c.Granted)
	}
	if slices.ContainsFunc(clients, hasLimits) {
		fmt.Fprintln(w)
	}
	showLimits(w, clients...)
}

func verbsOf(c api.Client) cli.Cell {
	joined := describe.JoinVerbs(c.Verbs)
	if !slices.ContainsFunc(api.Verbs(), func(v api.Verb) bool { return !slices.Contains(c.Verbs, v) }) {
		return cli.Cell{Pipe: joined, Terminal: "all"}
	}
	return cli.Cell{Pipe: joined, Terminal: strings.ReplaceAll(joined, ",", ", ")}
}

func clientRemove(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove NAME|FINGERPRINT", Short: "shut a client out and cut its connections", Args: cobra.ExactArgs(1),
		Example: "  nodectl client remove app",
		RunE: func(c *cobra.Command, args []string) error {
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				removed := findClient(ctx, s, args[0])
				var ack api.Ack
				if err := s.Call(ctx, api.ClientRemove, api.ClientRemoveRequest{Client: args[0]}, &ack); err != nil {
					return err
				}
				for _, l := range removed.Limits {
					a.Say("dropped its limit on %s: %s", l.Keys, limitText(l))
				}
				if len(removed.Limits) > 0 {
					a.Say("a client that is added again has no limits; " +
						"nodectl client set changes rights and keeps them")
				}
				named := describe.KeysNaming(ctx, s.Client, removed.Name, removed.Fingerprint)
				for _, warning := range append(describe.StrandedWithout(ctx, s.Client, args[0]), named...) {
					a.Say("warning: %s", warning)
				}
				return a.Done(ack, "removed %s", args[0])
			})
		},
	}
}
