package clustercmd

import (
	"context"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/plancmd"
	"github.com/keycustodian/keycustodian/node/operator"
)

// connectToNewCluster implements [backupcmd.NewClusterConnector] with the steps that begin "cluster setup".
func connectToNewCluster(
	ctx context.Context, a *cli.App, args []string, q *operator.Restore, flags *plancmd.Flags,
) (*cli.Session, error) {
	// From selects the advice for people who have both an old and a new escrow key.
	setup := operator.Setup{Name: "keycustodian", From: &operator.Rebuild{}}
	if err := parseSetupArgs(ctx, a, args, &setup, true /* the caller has checked for person files */); err != nil {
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
		err = checkEscrowKeys(ctx, a, setup, *person, flags)
	}
	if err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}
