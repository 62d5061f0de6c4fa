package ceremonycmd

import (
	"cmp"
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func OperatorCommand(a *cli.App) *cobra.Command {
	return cli.Noun("operator", "who approves ceremonies",
		operatorNew(a), operatorAdd(a), operatorRemove(a), operatorList(a), operatorPolicy(a), operatorPin(a), operatorSign(a))
}

func operatorNew(a *cli.App) *cobra.Command {
	var out, name, prompt string
	c := &cobra.Command{
		Use:   "new --out FILE",
		Short: "make a key for an operator or a client",
		Long: `Makes an Ed25519 key in two files: FILE has the private key (PKCS#8 PEM, mode
0600, never overwritten), and FILE.pub the public key for operators and clusters.
With a passphrase FILE is encrypted in age's armoured scrypt form.

The key never leaves this machine: nodes see signatures only.`,
		Example: `  nodectl operator new --out alice.pem
  nodectl operator new --out bob.pem --name bob --passphrase prompt
  nodectl operator new --out carol.pem --passphrase-file /run/secrets/carol`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if out == "" {
				return cli.Usage("operator new wants --out FILE")
			}
			if name == "" {
				name = cli.NameOf(out)
			}
			if err := cli.CheckName(name); err != nil {
				return err
			}
			if prompt != "" && prompt != "prompt" {
				return cli.Hint("--passphrase prompt asks; --passphrase-file FILE reads", cli.Usage("a passphrase is never given as a flag"))
			}
			var source secret.Source
			if prompt != "" || a.First(a.Passphrase, "NODECTL_PASSPHRASE_FILE", "") != "" {
				var err error
				if source, err = a.PassphraseSource(true); err != nil {
					return err
				}
			}
			private, public, fingerprint, err := cli.MakeKey(c.Context(), name, source)
			if err != nil {
				return err
			}
			defer secret.Wipe(private)
			if err := cli.WritePrivate(out, private); err != nil {
				return err
			}
			if err := cli.WriteNew(out+".pub", public, 0o644); err != nil {
				return err
			}
			a.Say("wrote %s (keep it) and %s.pub (give it to the cluster)", out, out)
			return a.Show(map[string]string{"name": name, "fingerprint": fingerprint.String(), "key": out, "public": out + ".pub"},
				func(w io.Writer) { cli.Row(w, fingerprint) })
		},
	}
	c.Flags().StringVar(&out, "out", "", "`FILE` of the private key; the public one is FILE.pub")
	c.Flags().StringVar(&name, "name", "", "`NAME` of its owner; else from the file's name")
	c.Flags().StringVar(&prompt, "passphrase", "", "`prompt` asks for a passphrase to encrypt it with")
	return c
}

// readOperator reads an operator's .pub file.
func readOperator(ctx context.Context, a *cli.App, path, given string) (api.OperatorKey, error) {
	name, spki, err := a.ReadPublic(ctx, path, cli.PublicKeyHint)
	if err != nil {
		return api.OperatorKey{}, err
	}
	name = cmp.Or(given, name, cli.NameOf(path))
	if err := cli.CheckName(name); err != nil {
		return api.OperatorKey{}, err
	}
	fingerprint, err := spkiFingerprint(spki)
	if err != nil {
		return api.OperatorKey{}, err
	}
	return api.OperatorKey{Name: name, Public: spki, Fingerprint: fingerprint.String()}, nil
}

// ReadOperators reads operators' .pub files. If two of them are the same operator or have the
// same name, its error names both files.
func ReadOperators(ctx context.Context, a *cli.App, paths []string) ([]api.OperatorKey, error) {
	var list []api.OperatorKey
	for i, path := range paths {
		operator, err := readOperator(ctx, a, path, "")
		if err != nil {
			return nil, err
		}
		for j, other := range list {
			if other.Fingerprint == operator.Fingerprint {
				return nil, cli.Hint("leave "+path+" out: each operator counts once", cli.Usage("%s and %s are the same operator", paths[j], path))
			}
			if other.Name == operator.Name {
				return nil, cli.Hint("change the name in the first line of "+paths[i], cli.Usage("%s and %s are both called %s", paths[j], path, operator.Name))
			}
		}
		list = append(list, operator)
	}
	return list, nil
}

func operatorAdd(a *cli.App) *cobra.Command {
	var name string
	var approvals int
	var f CeremonyFlags
	c := &cobra.Command{
		Use:   "add FILE.pub...",
		Short: "open a govern ceremony that adds operators",
		Example: `  nodectl operator add bob.pem.pub
  nodectl operator add bob.pem.pub carol.pem.pub --approvals 2`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if name != "" && len(args) > 1 {
				return cli.Usage("--name is for one file")
			}
			request := api.GovernRequest{Approvals: approvals, CeremonyTerms: f.Terms()}
			for _, path := range args {
				operator, err := readOperator(ctx, a, path, name)
				if err != nil {
					return err
				}
				request.Add = append(request.Add, operator)
			}
			return govern(a, c, request, f, nil)
		},
	}
	c.Flags().StringVar(&name, "name", "", "`NAME` of the operator; else the one in the file, or the file's")
	c.Flags().IntVar(&approvals, "approvals", 0, "new `NUMBER` of approvals that a ceremony needs; 0 keeps it")
	f.Add(c)
	return c
}

func operatorRemove(a *cli.App) *cobra.Command {
	var approvals int
	var f CeremonyFlags
	c := &cobra.Command{
		Use:   "remove NAME|FINGERPRINT...",
		Short: "open a govern ceremony that removes operators",
		Long: `Opens a ceremony that removes operators. A denial does not end it while enough
other operators can still approve it, so nobody can block their own removal alone
unless all must approve.

A removed operator no longer counts as an approver of a key. So first change the
rules that name this operator (nodectl key rule list).`,
		Example: `  nodectl operator remove bob --reason "left the company"`,
		Args:    cobra.MinimumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			return govern(a, c, api.GovernRequest{Approvals: approvals, Remove: args, CeremonyTerms: f.Terms()}, f, nil)
		},
	}
	c.Flags().IntVar(&approvals, "approvals", 0, "new `NUMBER` of approvals that a ceremony needs; 0 keeps it")
	f.Add(c)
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
			if err := a.Ask(ctx, api.OperatorList, nil, &set); err != nil {
				return err
			}
			return a.Show(set, func(w io.Writer) {
				cli.Row(w, "NAME", "FINGERPRINT")
				for _, o := range set.Operators {
					cli.Row(w, o.Name, o.Fingerprint)
				}
				a.Say("set %d: %d of %d must approve", set.Number, set.Approvals, len(set.Operators))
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
