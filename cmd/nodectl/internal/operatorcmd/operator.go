// Package operatorcmd implements nodectl operator, which manages the operators (the people who approve ceremonies) and
// the cluster's policy, and signs recovery plans offline. Start with [Command].
package operatorcmd

import (
	"cmp"
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Command returns the nodectl operator command.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("operator", "manage operators, who run the cluster and approve ceremonies",
		operatorAdd(a), operatorRemove(a), operatorList(a), operatorPolicy(a), operatorMade(a),
		a.WithRequestIDFlag(operatorAccept(a)))
}

// readOperator reads an operator's .pub file. The operator's name is nameOverride if that is set, or else the name
// in the file, or else is derived from path.
func readOperator(ctx context.Context, a *cli.App, path, nameOverride string) (api.OperatorKey, error) {
	name, spki, err := a.ReadPublicKey(ctx, path, cli.PublicKeyHint)
	if err != nil {
		return api.OperatorKey{}, err
	}
	name = cmp.Or(nameOverride, name, cli.NameFromPath(path))
	if err := cli.CheckName(name); err != nil {
		return api.OperatorKey{}, err
	}
	fingerprint, err := spkiFingerprint(spki)
	if err != nil {
		return api.OperatorKey{}, err
	}
	return api.OperatorKey{Name: name, Public: spki, Fingerprint: fingerprint.String()}, nil
}

// ReadOperators reads operators' .pub files. If two files have the same key or operator name, the error names both.
func ReadOperators(ctx context.Context, a *cli.App, paths []string) ([]api.OperatorKey, error) {
	var list []api.OperatorKey
	for _, path := range paths {
		operator, err := readOperator(ctx, a, path, "")
		if err != nil {
			return nil, err
		}
		for j, other := range list {
			if other.Fingerprint == operator.Fingerprint {
				return nil, cli.WithHint("omit "+path+": each operator can be listed only once",
					cli.UsageErrorf("%s and %s contain the same operator key", paths[j], path))
			}
			if other.Name == operator.Name {
				return nil, cli.WithHint("change the name in the first line of "+path,
					cli.UsageErrorf("%s and %s both use the operator name %s", paths[j], path, operator.Name))
			}
		}
		list = append(list, operator)
	}
	return list, nil
}

func operatorAdd(a *cli.App) *cobra.Command {
	var name string
	var remove []string
	var approvals int
	f := ceremonycmd.CeremonyFlags{IfChanged: true}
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
				return cli.UsageErrorf("--name cannot be used with more than one file")
			}
			request := api.GovernRequest{Approvals: approvals, Remove: remove, CeremonyTerms: f.Terms()}
			for _, path := range args {
				operator, err := readOperator(ctx, a, path, name)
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

func spkiFingerprint(spki []byte) (client.Fingerprint, error) {
	public, err := cli.ParseSPKI(spki)
	if err != nil {
		return client.Fingerprint{}, err
	}
	return client.KeyFingerprint(public)
}
