// Package clientcmd implements "nodectl client", which registers the cluster's clients and manages their
// permissions, expiry and limits. Start with [Command].
//
// A client authenticates with a key, a token or a login. A token is a secret for the Vault-compatible
// Transit port; nodectl generates it and registers only its hash. A login presents a JSON Web Token (JWT)
// from an issuer. A client's permissions are verbs, such as sign, on the keys under its name prefixes.
package clientcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Command returns the command group "nodectl client".
func Command(a *cli.App) *cobra.Command {
	// These subcommands can grant access, so under dual control they may need the operators' approval.
	withGrantOptions := func(c *cobra.Command) *cobra.Command {
		return a.WithDualControl(a.WithRequestIDFlag(c))
	}
	return cli.GroupCommand("client", "manage the programs, auditors and approvers that use the cluster",
		clientNew(a), withGrantOptions(clientAdd(a)), clientList(a), withGrantOptions(clientSet(a)),
		withGrantOptions(clientLimit(a)), withGrantOptions(clientUnlimit(a)), clientRemove(a))
}

// clientNew returns the command "nodectl client new", which generates a key, or a token with --token.
func clientNew(a *cli.App) *cobra.Command {
	c := a.NewKeyCommand()
	token := c.Flags().Bool("token", false,
		"generate a token instead of a key, and print its fingerprint for nodectl apply")
	newKey := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if !*token {
			return newKey(c, args)
		}
		out := c.Flag("out").Value.String()
		hasKeyFlags := slices.ContainsFunc([]string{"name", "passphrase", "passphrase-file"}, c.Flags().Changed)
		if out == "" || out == "-" || hasKeyFlags {
			return usage.Errorf("client new --token requires --out FILE, and does not accept a name or passphrase")
		}
		return newToken(c.Context(), a, out)
	}
	return c
}

func clientList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Short: "list the clients of every role, and their limits", Args: cobra.NoArgs,
		Example: `  nodectl client list`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var list api.Clients
			if err := a.Call(ctx, api.ClientList, nil, &list); err != nil {
				return err
			}
			return a.PrintResult(list, func(w io.Writer) { printClients(w, list.Clients) })
		},
	}
}

func printClients(w io.Writer, clients []api.Client) {
	// A narrow terminal may omit the Optional columns. Those with lower numbers are allotted space first.
	cli.Header(w, "NAME", "ROLE", "PREFIXES", "VERBS", cli.Column{Name: "FINGERPRINT", Optional: 3},
		cli.Column{Name: "ADDED BY", Optional: 1},
		cli.Column{Name: "GRANTED BY", Optional: 2})
	for _, c := range clients {
		cli.Row(w, c.Name, c.Role, describe.Prefixes(c.Prefixes), formatVerbs(c), c.Fingerprint, c.Added, c.Granted)
	}
	if slices.ContainsFunc(clients, hasLimits) {
		fmt.Fprintln(w)
	}
	printLimits(w, clients...)
	printAuth(w, clients)
}

// printAuth lists the clients that have a token, a login or an expiry. This is a separate table because
// most clients have none of these.
func printAuth(w io.Writer, clients []api.Client) {
	hasPermanentKey := func(c api.Client) bool { return c.Auth == api.AuthKey && c.EndsAt == nil }
	for i, c := range slices.DeleteFunc(slices.Clone(clients), hasPermanentKey) {
		if i == 0 {
			fmt.Fprintln(w)
			cli.Header(w, "CLIENT", "AUTH", "EXPIRES",
				"EXPIRED", "LOGIN")
		}
		var terms []string
		for _, row := range describe.Login(c.Login) { // each row is a label and a value
			terms = append(terms, row[0]+" "+row[1])
		}
		// api.AuthKey is the empty string, so it is spelt out as "key".
		cli.Row(w, c.Name, cmp.Or(c.Auth, "key"), formatExpiry(c), cli.YesNo(c.Ended), strings.Join(terms, ", "))
	}
}

func formatExpiry(c api.Client) string {
	if c.EndsAt != nil {
		c.EndsAt = new(c.EndsAt.Truncate(time.Second))
	}
	return describe.ClientExpiry(c.EndsAt)
}

// formatVerbs formats a client's verbs. The complete set is abbreviated to "all".
func formatVerbs(c api.Client) string {
	if missing := without(api.Verbs(), c.Verbs); len(missing) == 0 {
		return "all"
	}
	return strings.ReplaceAll(describe.JoinVerbs(c.Verbs), ",", ", ")
}

func clientRemove(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove NAME|FINGERPRINT", Short: "revoke a client's access, and close its connections",
		Args:    cobra.ExactArgs(1),
		Example: "  nodectl client remove app",
		RunE: func(c *cobra.Command, args []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error { return Remove(ctx, s, args[0]) })
		},
	}
}

// Remove removes the client with the given name or fingerprint. It reports the limits that were dropped,
// and warns about the keys and approval rules that name the client.
func Remove(ctx context.Context, s *cli.Session, client string) error {
	removed, _ := findClient(ctx, s, client) // only for the messages below: a failed query must not delay the removal
	var ack api.Ack
	if err := s.Call(ctx, api.ClientRemove, api.ClientRemoveRequest{Client: client}, &ack); err != nil {
		return err
	}

	for _, l := range removed.Limits {
		s.App.Infof("removed the client's limit on %s: %s", l.Keys, formatLimit(l))
	}
	if len(removed.Limits) > 0 {
		s.App.Infof("adding the client again does not restore its limits; " +
			"to change a client's permissions and keep its limits, use nodectl client set")
	}
	keyWarnings := describe.RestrictedKeyWarnings(ctx, s.Client, removed.Name, removed.Fingerprint)
	for _, warning := range append(describe.ApproverRemovalWarnings(ctx, s.Client, client), keyWarnings...) {
		s.App.Infof("warning: %s", warning)
	}

	return s.App.ReportSuccess(ack, "removed %s", client)
}
