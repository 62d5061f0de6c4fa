package clustercmd

import (
	"context"
	"errors"
	"io"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

const restoreHelp = `Restores a cluster that has permanently lost its quorum, its logs or all its machines.
It remains the same cluster, with the newest state that any member or backup has. If
other evidence shows that access was revoked or a key was added, that change is retained.

Each approving operator runs the same command on their own machine, and reviews the plan
once. Start after the first operator has approved it. If the command is interrupted, run
it again. It updates your cluster file, and the first operator receives a new backup.

Members that respond stay, and serve keys until they switch to the restored state. For
each new machine, pass the code that nodectl node setup printed there. Members that do
not respond are given up permanently. A sealed or disconnected member may have changes
that no other has, so try to start it first. With --yes, name each of them with --lost.

With --yes, the command fails if only one member's state undoes a restriction in another
member's newest state, or schedules a deletion. To accept that state, name it with --trust.
Likewise, --accept-loss then covers only the key versions that you name with --lost.

If the members have too few DKEK shares, the command uses your escrow file in --dir, and
sends your share to a node, encrypted. The review shows this.

To return a working cluster to an older state, run nodectl node hold on its nodes, and
pass --base. See docs/repair/restore.md.

For a rehearsal, or if too many operator keys are lost, --new-cluster restores the backups
as another cluster, on blank nodes. Pass their codes and everybody's person file, as for
nodectl cluster setup. The operators from nodectl node setup approve, and everybody gets a
new escrow file. The original's nodes and your cluster file are not changed. If too few of
a key's approvers remain, --accept-loss makes all operators its approvers. With --yes, you
must also name that key with --lost.`

type restoreOptions struct {
	operator.Restore
	plan      approvecmd.PlanFlags
	source    approvecmd.SourceFlags
	sendShare bool // --send-share, which applies only if the plan turns out to need escrow files

	newClusterFile string   // --new-cluster
	args           []string // the node codes and the person files of a new cluster
}

// clusterRestore returns the "nodectl cluster restore" command.
func clusterRestore(a *cli.App) *cobra.Command {
	var o restoreOptions
	o.plan.ApproverHint = "the other approvers must now run the same command, with their own keys"
	c := &cobra.Command{
		Use:   "restore [CODE...] [--from BACKUPS]",
		Short: "restore the cluster after it has lost its quorum, its logs or all its machines",
		Long:  restoreHelp, Args: cobra.ArbitraryArgs,
		Example: `  nodectl cluster restore
  nodectl cluster restore CODE-D CODE-E --from backups
  nodectl cluster restore --from backups --base backups/monday.backup --stolen node-c
  nodectl cluster restore CODE-D alice.person bob.person --from backups --new-cluster new.json`,
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := o.parseArgs(ctx, a, args); err != nil {
				return err
			}
			return o.run(ctx, a)
		},
	}
	f := c.Flags()
	f.StringArrayVar(&o.From, "from", nil, "also use these `BACKUPS`: a file or a directory; repeatable")
	f.StringSliceVar(&o.Lost, "lost", nil,
		"give up this `MEMBER|KEY@N`: a member's full name or ID, or a key version; repeatable")
	f.StringArrayVar(&o.Trust, "trust", nil,
		"use the state of this `FILE|MEMBER`, although no trusted or second member has signed it; repeatable")
	f.StringSliceVar(&o.Stolen, "stolen", nil,
		"give up this `MEMBER` even if it responds, and ignore everything that it has signed; repeatable")
	f.StringVar(&o.Base, "base", "", "start from the state of this `FILE|MEMBER`; by default from the newest")
	f.StringArrayVar(&o.Reinstate, "reinstate", nil,
		"undo the later restrictions of a client, member, key or version: its `NAME`, or all; repeatable")
	f.StringVar(&o.newClusterFile, "new-cluster", "",
		"start another cluster, with a new ID, and create its cluster `FILE`")
	cli.RejectEmpty(c, "new-cluster", "from", "lost", "trust", "stolen", "base", "reinstate")
	f.BoolVar(&o.AcceptLoss, "accept-loss", false,
		"continue although changes or keys are known to be lost; otherwise the command fails and lists them")
	f.IntVar(&o.Threshold, "threshold", 0,
		"require `N` nodes to reconstruct the DKEK; by default a majority, unless the threshold was raised")
	f.BoolVar(&o.sendShare, "send-share", true,
		"send your escrow share if the plan needs it; with --send-share=false, you enter the file at a node")
	o.source.Register(c)
	o.plan.Register(a, c)
	f.Lookup("plan-out").Usage = "also write the signed plan to `FILE`, for nodectl ceremony show"
	cli.AddNotLostFlag(c, &o.NotLost)
	o.plan.RegisterFileFlags(c)
	c.SetFlagErrorFunc(explainRemovedFlag)
	return c
}

// explainRemovedFlag names the replacement if err is due to a flag of the restore that ran on a stopped node.
func explainRemovedFlag(c *cobra.Command, err error) error {
	usageErr := c.Root().FlagErrorFunc()(c, err)
	removed := []string{"config", "plan", "signature", "known", "back", "client-back"}
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok || !slices.Contains(removed, unknown.GetSpecifiedName()) {
		return usageErr
	}
	return cli.WithHint("start the nodes, and run it on each approving operator's machine: "+
		"see nodectl cluster restore --help",
		usage.Errorf("nodectl cluster restore FILE --%s was removed: use nodectl cluster restore --from FILE",
			unknown.GetSpecifiedName()))
}

// parseArgs validates the node codes, reads the files that the flags name, and completes o.Restore.
func (o *restoreOptions) parseArgs(ctx context.Context, a *cli.App, codes []string) (err error) {
	if o.newClusterFile != "" {
		if codes, err = o.parseNewClusterArgs(a, codes); err != nil {
			return err
		}
	}
	for i, code := range codes {
		if !nodecode.HasPrefix(code) {
			return cli.WithHint("pass backups with --from, and lost members with --lost",
				usage.Errorf("argument %d must be a code from nodectl node setup", i+1))
		}
		if _, err := nodecode.Parse(code); err != nil {
			return cli.WithHint(nodecode.LineWrapHint, usage.Errorf("node %d: %v", i+1, err))
		}
	}
	o.Nodes, o.Reason, o.Expires = codes, o.plan.Reason, o.plan.Expires
	o.ReviewLost = !a.Yes || o.plan.DryRun
	if o.DKEK, err = o.source.Read(ctx, a, &o.plan); err != nil {
		return err
	}
	o.useDefaultEscrow()
	return nil
}

// useDefaultEscrow selects the escrow files in --dir, if there are any and the flags specify no other files.
func (o *restoreOptions) useDefaultEscrow() {
	var source operator.DKEKSource
	if o.DKEK != nil {
		source = *o.DKEK
	}
	usesShareFiles := len(source.At) > 0 && len(source.With) == 0
	if source.EscrowPath != "" || usesShareFiles {
		return
	}
	if files, unreadable := escrowfile.List(o.plan.Options.Folder); len(files)+len(unreadable) > 0 {
		source.EscrowPath = o.plan.Options.Folder
		o.DKEK = &source
	}
}

// run obtains the plan, follows it to completion and prints the result. A dry run only shows the plan.
func (o *restoreOptions) run(ctx context.Context, a *cli.App) error {
	s, err := o.connect(ctx, a)
	if err != nil {
		return err
	}
	op := s.Operator()
	defer op.Close() // it replaces the session's client
	p, err := op.PlanRestore(ctx, o.Restore)
	if err != nil {
		return err
	}
	// Nobody should have to fetch an escrow key, or type its passphrase, for a plan that does not need it.
	if o.sendShare && len(p.EscrowPeople()) > 0 {
		o.plan.Options.SendShare = o.plan.EscrowKeyLoader(a) != nil
		if !o.plan.Options.SendShare {
			a.Infof("warning: your escrow key was not found, so your share will not be sent: " +
				"if the plan needs it, pass --identity KEYFILE")
		}
	}
	if err := o.plan.Follow(ctx, a, op, p); err != nil || o.plan.DryRun {
		return err
	}
	status, err := op.Client().ClusterStatus(ctx)
	if err != nil {
		return cli.WithHint("the restore is done: check the cluster with nodectl cluster status", err)
	}
	return o.printResult(a, p, status)
}

// restoreResult is the output of "nodectl cluster restore".
type restoreResult struct {
	approvecmd.PlanReview
	Cluster     api.Cluster `json:"cluster"`
	ClusterFile string      `json:"cluster_file"`
	Warnings    []string    `json:"warnings"`
	Next        []string    `json:"next"`
}

func (o *restoreOptions) printResult(a *cli.App, p *operator.Plan, status api.Status) error {
	r := restoreResult{
		PlanReview: approvecmd.NewPlanReview(p), Cluster: status.Cluster, ClusterFile: a.ClusterPath(),
		Warnings: append([]string{}, status.Warnings...),
		Next: []string{"if the members have changed, send your cluster file to the other operators and approvers, " +
			"to clients with a key file, and to any backup fetcher"},
	}
	if o.NewCluster != nil {
		r.Next = newClusterAdvice(a, p, status.Cluster.ID, o.plan.Options.Folder)
	}
	return a.PrintResult(r, func(w io.Writer) {
		cli.Row(w, "cluster", r.Cluster.ID+" "+r.Cluster.Name)
		cli.Row(w, "members", describe.MemberNames(r.Cluster.Members))
		cli.Row(w, "cluster file", r.ClusterFile)
		for i, text := range r.Warnings {
			if i < len(status.Topics) {
				text = describe.Warning(status.Topics[i], text)
			}
			cli.Row(w, "warning", text)
		}
		cli.Row(w, "done", "the cluster is restored, with "+words.Count(status.Keys.Keys, "key"))
		for _, text := range r.Next {
			cli.Row(w, "next", text)
		}
	})
}
