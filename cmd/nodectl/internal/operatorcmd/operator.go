// Package operatorcmd implements nodectl operator and nodectl person. Start with [Command], whose subcommands manage
// the operators (the people who approve ceremonies) and the cluster's policy.
//
// [PersonCommand] creates a person's two keys: an operator key that signs approvals, and an age key that decrypts their
// escrow file. The person file, NAME.person, holds the name and both public keys.
package operatorcmd

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

// Command returns the nodectl operator command.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("operator", "manage operators, who run the cluster and approve ceremonies",
		operatorAdd(a), operatorRemove(a), operatorList(a), operatorPolicy(a), operatorMade(a),
		a.WithRequestIDFlag(operatorAccept(a)))
}

func operatorAdd(a *cli.App) *cobra.Command {
	var name string
	var remove []string
	var approvals int
	f := approvecmd.CeremonyFlags{IfChanged: true}
	c := &cobra.Command{
		Use:   "add FILE...",
		Short: "open a ceremony that adds or replaces operators",
		Long: `Opens a ceremony that adds operators. Each FILE is a .person file from
nodectl person new, or a file with a public key in PEM or OpenSSH's format.

With --remove, the same ceremony also removes an operator. The new operator does not take
that operator's place in approval rules or in the escrow: for that, use
nodectl operator remove --with.`,
		Example: `  nodectl operator add bob.person
  nodectl operator add bob.person carol.person --approvals 2
  nodectl operator add dave.person --remove carol --reason "Dave succeeds Carol"`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if name != "" && len(args) > 1 {
				return usage.Errorf("--name cannot be used with more than one file")
			}
			request := api.GovernRequest{Approvals: approvals, Remove: remove, CeremonyTerms: f.Terms()}
			for _, path := range args {
				operator, err := a.ReadOperator(ctx, path, name)
				if err != nil {
					return err
				}
				request.Add = append(request.Add, operator)
			}
			return runGovernCeremony(a, c, request, f, nil /* no policy change */)
		},
	}
	c.Flags().StringVar(&name, "name", "",
		"`NAME` of the operator; by default the name stored in the file, or else the file name")
	c.Flags().StringArrayVar(&remove, "remove", nil,
		"`NAME` or fingerprint of an operator to remove in the same ceremony; repeatable")
	cli.RejectEmpty(c, "remove")
	c.Flags().IntVar(&approvals, "approvals", 0, "new `NUMBER` of approvals that a ceremony needs; 0 means no change")
	f.Register(c)
	return c
}

func operatorList(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Short: "list the operators and how many must approve", Args: cobra.NoArgs,
		Example: `  nodectl operator list`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var set api.OperatorSet
			if err := a.Call(ctx, api.OperatorList, nil, &set); err != nil {
				return err
			}
			return a.PrintResult(set, func(w io.Writer) {
				cli.Header(w, "NAME", "FINGERPRINT")
				for _, o := range set.Operators {
					cli.Row(w, o.Name, o.Fingerprint)
				}
				a.Infof("operator set %d: %d of %d must approve", set.Number, set.Approvals, len(set.Operators))
			})
		},
	}
}
