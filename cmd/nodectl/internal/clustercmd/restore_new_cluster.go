package clustercmd

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// connectToNewCluster adds the person files among args to q.NewCluster, checks the caller's escrow key, and connects
// to the nodes whose codes are the other arguments. These are the steps that begin "cluster setup".
func connectToNewCluster(
	ctx context.Context, a *cli.App, args []string, q *operator.Restore, flags *approvecmd.PlanFlags,
) (*cli.Session, error) {
	setup := operator.Setup{Name: "keycustodian"}
	if err := parseSetupArgs(ctx, a, args, &setup); err != nil {
		return nil, err
	}
	q.NewCluster.People, q.NewCluster.Escrow = setup.People, setup.Escrow
	s, err := connectToNode(ctx, a, setup.Nodes[0])
	if err != nil || flags.DryRun {
		return s, err
	}
	person, err := findOwnEscrowEntry(ctx, s, setup)
	if err == nil && person != nil {
		flags.AddNewEscrowKey(a, *person)
		err = checkEscrowKey(ctx, a, *person, flags, ". If you have new keys, put the new "+person.Name+
			".key beside your operator key, and pass the old escrow key with --identity")
	}
	if err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

// newClusterAdvice returns what remains to be done after p has restored a new cluster with the given ID. dir is --dir.
// The advice names each file to delete, because the original's escrow files may be in dir too, with similar names.
func newClusterAdvice(a *cli.App, p *operator.Plan, id, dir string) []string {
	var paths []string
	files, _ := escrowfile.List(dir)
	for _, f := range files {
		if escrowfile.PreferCluster(id)(f) {
			paths = append(paths, words.ShellQuote(f.Path))
		}
	}
	backups, _ := fs.Glob(os.DirFS(dir), fmt.Sprintf("plan-%.8s-*.backup", p.ID))
	for _, name := range backups {
		paths = append(paths, words.ShellQuote(filepath.Join(dir, name)))
	}
	paths = append(paths, words.ShellQuote(a.ClusterPath()), words.ShellQuote(a.ClusterPath()+".plans"))
	return []string{
		"after a rehearsal, destroy the new nodes' disks and devices, and pass no escrow file on; keep the old " +
			"escrow files, which the original needs, and delete only these: " + strings.Join(paths, " "),
		"to use the new cluster, stop the original's nodes, and send the new cluster file to the other operators and " +
			"approvers, to clients with a key file, and to any backup fetcher",
	}
}

// parseNewClusterArgs validates the arguments of a restore with --new-cluster, and returns the node codes among them.
// From then on, the command uses the new cluster file in place of the original's.
func (o *restoreOptions) parseNewClusterArgs(a *cli.App, args []string) (codes []string, _ error) {
	if nodecode.HasPrefix(o.newClusterFile) {
		return nil, usage.Errorf("--new-cluster requires the name of the cluster file to create")
	}
	codes = slices.DeleteFunc(slices.Clone(args), func(arg string) bool { return !nodecode.HasPrefix(arg) })
	if len(codes) == 0 || len(codes) == len(args) {
		return nil, usage.Errorf(
			"--new-cluster requires the codes from nodectl node setup and the .person files from nodectl person new")
	}
	o.NewCluster, o.args = &operator.NewCluster{Original: a.ClusterPath()}, args
	a.SetClusterPath(o.newClusterFile)
	return codes, nil
}

// connect opens a session with the cluster that the restore results in.
func (o *restoreOptions) connect(ctx context.Context, a *cli.App) (*cli.Session, error) {
	if o.NewCluster == nil {
		return a.Connect(ctx)
	}
	return connectToNewCluster(ctx, a, o.args, &o.Restore, &o.plan)
}
