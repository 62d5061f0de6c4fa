package clustercmd

import (
	"context"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/operator"
)

// connectToNewCluster implements [newClusterConnector] with the steps that begin "cluster setup".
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
