package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"

	"filippo.io/age"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// auditOffer is the prompt that offers to make auditing part of the new cluster's policy.
const auditOffer = "Every node has a required audit sink. If you also require auditing in the cluster's policy, " +
	"a replaced node cannot use keys until it has such a sink.\nRequire auditing?"

// clusterSetup returns the "cluster setup" command, which creates a cluster in a single plan. Every operator runs the
// same command. The first operator creates and executes the plan, and the others wait for the plan and approve it.
func clusterSetup(a *cli.App) *cobra.Command {
	var setup operator.Setup
	var dkekSource approvecmd.SourceFlags
	var requireAudit bool
	flags := approvecmd.PlanFlags{ApproverHint: "the other operators must run the same command, with their own keys"}
	c := &cobra.Command{
		Use:   "setup CODE... [FILE.person...]",
		Short: "create a cluster from prepared nodes, with an escrow and a backup",
		Long: `Creates a cluster with dual control, a DKEK, an escrow and a verified backup, after
checking the nodes' ports, clocks and devices. Pass the code that nodectl node setup
printed on each node, and a person file for everyone who will hold an escrow share. These
people must include the operators that were specified when the nodes were set up.
A sole operator can pass just their own file, and then holds the whole escrow.

Get each code and person file directly from its owner. Each operator runs the same command
with their own key, and reviews the plan once. The command writes your cluster file and
your escrow file. The first operator listed executes the plan, and also receives the
backup and the remaining escrow files. If the command is interrupted, run it again.

If every node has a required audit sink, the first operator is prompted on a terminal to
make auditing part of the policy. --require-audit does so without a prompt.

--escrow or --at imports an existing DKEK, and the plan shows when and where to enter the
share files.`,
		Example: "  nodectl --key alice.pem cluster setup CODE-A CODE-B CODE-C alice.person bob.person carol.person",
		Args:    cobra.MinimumNArgs(1),
		RunE: func(c *cobra.Command, args []string) (err error) {
			ctx, cancel := a.Context(c)
			defer cancel()
			// A dry run does not wait for the first operator's plan.
			setup.Reason, setup.Lifetime, setup.NoWait = flags.Reason, flags.Expires, flags.DryRun
			if err := parseSetupArgs(ctx, a, args, &setup); err != nil {
				return err
			}

			if c.Flags().Changed("require-audit") {
				setup.RequireAudit = &requireAudit
			} else if a.IsInteractive() && !a.Yes && !flags.DryRun {
				setup.OfferAudit = func(ctx context.Context) (bool, error) { return a.PromptYesNo(ctx, auditOffer) }
			}

			if setup.DKEK, err = dkekSource.Read(ctx, a, &flags); err != nil {
				return err
			}
			return runSetup(ctx, a, setup, &flags)
		},
	}

	f := c.Flags()
	f.StringVar(&setup.Name, "name", "keycustodian", "`NAME` of the cluster")
	f.IntVar(&setup.Threshold, "threshold", 0,
		"`NUMBER` of nodes needed to reconstruct the DKEK; by default a majority")
	f.IntVar(&setup.EscrowThreshold, "escrow-threshold", 0,
		"`NUMBER` of people needed to reconstruct the DKEK; by default a majority")
	f.BoolVar(&setup.NoEscrow, "no-escrow", false,
		"do not create an escrow; the DKEK can then be recovered only from the nodes' shares")
	f.BoolVar(&setup.NoDualControl, "no-dual-control", false,
		"let one operator add clients and nodes, and destroy keys")
	f.BoolVar(&requireAudit, "require-audit", false,
		"require every node to have a required audit sink")
	dkekSource.Register(c)
	flags.Register(a, c)
	cli.AddNotLostFlag(c, &setup.NotLost)
	flags.RegisterFileFlags(c)
	c.SetFlagErrorFunc(explainRemovedSetupFlag)
	return c
}

// explainRemovedSetupFlag names the replacement if err is due to a flag that rebuilt a cluster from a backup.
func explainRemovedSetupFlag(c *cobra.Command, err error) error {
	removed := []string{
		"from", "without-key", "without-client", "accept-loss", "accept-unsigned", "readmit", "send-share",
	}
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok || !slices.Contains(removed, unknown.GetSpecifiedName()) {
		return c.Root().FlagErrorFunc()(c, err)
	}
	return cli.WithHint("add --new-cluster for a rehearsal or after the loss of operator keys: see docs/repair/restore.md",
		usage.Errorf("nodectl cluster setup --%s was removed: use nodectl cluster restore", unknown.GetSpecifiedName()))
}

// parseSetupArgs adds the positional arguments to setup and validates the result. Each argument is either a node
// code, as printed by "nodectl node setup", or the path of a person file, which contains a person's public keys.
func parseSetupArgs(ctx context.Context, a *cli.App, args []string, setup *operator.Setup) error {
	for _, arg := range args {
		if nodecode.HasPrefix(arg) {
			if _, err := nodecode.Parse(arg); err != nil {
				return cli.WithHint(nodecode.LineWrapHint, usage.Errorf("node %d: %v", len(setup.Nodes)+1, err))
			}
			setup.Nodes = append(setup.Nodes, arg)
			continue
		}
		p, err := a.ReadPerson(ctx, arg)
		if err != nil {
			return err
		}
		setup.People = append(setup.People, api.OperatorKey{Name: p.Name, Public: p.Public})
		if !setup.NoEscrow {
			setup.Escrow = append(setup.Escrow, api.EscrowPerson{Name: p.Name, Recipient: p.Recipient})
		}
	}

	switch {
	case len(setup.Nodes) == 0 || len(setup.People) == 0:
		return usage.Errorf(
			"cluster setup requires the codes from nodectl node setup and the .person files from nodectl person new")
	case setup.NoEscrow && setup.EscrowThreshold != 0:
		return usage.Errorf("specify --no-escrow or --escrow-threshold, not both")
	}
	return usage.CheckName(setup.Name)
}

// runSetup obtains the set-up plan, follows it to completion and prints the result. A dry run only shows the plan.
func runSetup(ctx context.Context, a *cli.App, setup operator.Setup, flags *approvecmd.PlanFlags) error {
	s, err := connectToNode(ctx, a, setup.Nodes[0])
	if err != nil {
		return err
	}
	op := s.Operator()
	defer op.Close()

	plan, err := op.PlanSetup(ctx, setup)
	if err != nil {
		return err
	}
	if flags.DryRun {
		return flags.Follow(ctx, a, op, plan) // only prints the plan
	}
	person, err := findOwnEscrowEntry(ctx, s, setup)
	if err != nil {
		return err
	}
	if person != nil && plan.State != api.PlanDone {
		if err := checkEscrowKey(ctx, a, *person, flags, "" /* no further advice */); err != nil {
			return err
		}
	}
	// Follow prompts for approval, and then performs the caller's part of the plan until the plan ends.
	if err := flags.Follow(ctx, a, op, plan); err != nil {
		return err
	}
	return printSetupResult(ctx, a, op.Client(), plan)
}

// connectToNode opens a session using the cluster file. If that file does not exist yet, it connects to the address
// in nodeCode and authenticates the node by the fingerprint in the code.
func connectToNode(ctx context.Context, a *cli.App, nodeCode string) (*cli.Session, error) {
	code, err := nodecode.Parse(nodeCode)
	if err != nil {
		return nil, err
	}
	if _, err := os.Stat(a.ClusterPath()); !errors.Is(err, fs.ErrNotExist) {
		return a.Connect(ctx)
	}

	s := &cli.Session{App: a}
	if s.Signer, err = a.LoadKey(ctx); err != nil {
		return nil, err
	}
	s.Client, err = client.New(client.Config{
		Addresses: []string{code.Address}, Members: []string{code.Fingerprint.String()}, Key: s.Signer,
	})
	return s, err
}

// findOwnEscrowEntry returns the caller's entry in the new escrow. It returns nil if there is no escrow or the caller
// is not among setup.People.
func findOwnEscrowEntry(ctx context.Context, s *cli.Session, setup operator.Setup) (*api.EscrowPerson, error) {
	key, err := s.OperatorKey(ctx)
	if err != nil {
		return nil, err
	}
	callerFingerprint, err := trust.SignerFingerprint(key)
	i := slices.IndexFunc(setup.People, func(p api.OperatorKey) bool {
		return fsm.FingerprintOf(p.Public).String() == callerFingerprint
	})
	if err != nil || setup.NoEscrow || i < 0 {
		return nil, err
	}
	return &setup.Escrow[i], nil // Escrow and People are in the same order
}

// checkEscrowKey checks, before anything is changed, that the caller, who is person, has the key needed to verify
// their new escrow file. advice is appended to the hint.
func checkEscrowKey(
	ctx context.Context, a *cli.App, person api.EscrowPerson, flags *approvecmd.PlanFlags, advice string,
) error {
	hint := fmt.Sprintf("pass --identity %s.key, the file written by nodectl person new%s", person.Name, advice)
	load := flags.EscrowKeyLoader(a)
	if load == nil {
		return cli.WithHint(hint, usage.Errorf("your escrow key is needed to check your escrow file"))
	}
	keys, err := load(ctx)
	if err != nil {
		return err
	}
	matches := func(k *age.X25519Identity) bool { return k.Recipient().String() == person.Recipient }
	if !slices.ContainsFunc(keys, matches) {
		return cli.WithHint(hint, fmt.Errorf("your escrow key does not match the person file of %s", person.Name))
	}
	return nil
}
