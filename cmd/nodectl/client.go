package main

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

func clientCommand(a *cli.App) *cobra.Command {
	return cli.Noun("client", "programs and auditors that use the cluster",
		a.Repeats(clientAdd(a)), clientList(a), a.Repeats(clientLimit(a)), a.Repeats(clientUnlimit(a)), clientRemove(a))
}

func clientAdd(a *cli.App) *cobra.Command {
	var request api.ClientAddRequest
	var keyPath, role string
	var verbs []string
	c := &cobra.Command{
		Use:   "add --name NAME --public FILE.pub --role user|auditor",
		Short: "register a client's public key with its rights",
		Long: `Registers a client's public key with its rights. A user may use these verbs on the
keys under its prefixes. An auditor may only read. An operator may also do what a
user may.

Verbs: create sign verify encrypt decrypt derive mac rotate manage list random.`,
		Example: `  nodectl operator new --out app.pem
  nodectl client add --name app --public app.pem.pub --role user --prefix db/ --verbs sign,verify,list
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
			case role != "user" && role != "auditor":
				return cli.Usage("role %.40q is not user or auditor", role)
			case role == "auditor" && (len(verbs) > 0 || len(request.Prefixes) > 0):
				return cli.Usage("an auditor reads: it has no verbs and no prefixes")
			case role == "user" && (len(verbs) == 0 || len(request.Prefixes) == 0):
				return cli.Hint(`--prefix "" is every key, --verbs all is every verb`, cli.Usage("a user wants --prefix and --verbs"))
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
				return cli.RefusedWith(api.CodeExists, "choose another name or make another key; nodectl client remove frees the name and key of a client", err)
			}
			a.Say("added %s %s", added.Role, added.Name)
			return a.Show(added, func(w io.Writer) { cli.Row(w, added.Fingerprint) })
		},
	}
	c.Flags().StringVar(&request.Name, "name", "", "`NAME` of the client")
	c.Flags().StringVar(&keyPath, "public", "", "`FILE` with the client's public key")
	c.Flags().StringVar(&role, "role", "user", "`ROLE`: user or auditor")
	c.Flags().StringArrayVar(&request.Prefixes, "prefix", nil, "`PREFIX` of key names; again for more")
	c.Flags().StringSliceVar(&verbs, "verbs", nil, "`VERBS`, comma separated, or all")
	return c
}

func clientList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Short: "list users and auditors, and their limits", Args: cobra.NoArgs,
		Example: `  nodectl client list`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var list api.Clients
			if err := a.Ask(ctx, api.ClientList, nil, &list); err != nil {
				return err
			}
			return a.Show(list, func(w io.Writer) {
				cli.Row(w, "NAME", "ROLE", "PREFIXES", "VERBS", "FINGERPRINT")
				for _, l := range list.Clients {
					cli.Row(w, l.Name, l.Role, strings.Join(l.Prefixes, ","), cli.JoinVerbs(l.Verbs), l.Fingerprint)
				}
				if slices.ContainsFunc(list.Clients, hasLimits) {
					fmt.Fprintln(w)
				}
				showLimits(w, list.Clients...)
			})
		},
	}
}

func clientRemove(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove NAME|FINGERPRINT", Short: "shut a client out and cut its connections", Args: cobra.ExactArgs(1),
		Example: "  nodectl client remove app",
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var ack api.Ack
			if err := a.Ask(ctx, api.ClientRemove, api.ClientRemoveRequest{Client: args[0]}, &ack); err != nil {
				return err
			}
			return a.Done(ack, "removed %s", args[0])
		},
	}
}
