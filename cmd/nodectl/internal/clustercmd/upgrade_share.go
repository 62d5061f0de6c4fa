package clustercmd

import (
	"context"
	"errors"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// shareEraser is the part of "cluster upgrade" that erases the DKEK from the disk of a sole node with hardware.
type shareEraser struct{ configPath, sealCopyDir string }

func (e *shareEraser) register(a *cli.App, c *cobra.Command) {
	a.RegisterEscrowFlags(c)
	c.Flags().StringVar(&e.sealCopyDir, "seal-copy", "",
		"for a sole node with hardware: `DIR` on a removable disk for the copy of its new seal secret")
	c.Flags().StringVar(&e.configPath, "config", "", "the configuration `FILE` of that node; by default the service's")
	cli.RejectEmpty(c, "seal-copy", "config")
}

// run erases the stored DKEK, if status shows one. The upgrade has succeeded by now, so an obstacle is an error only if
// the user has asked for the erasure by passing --seal-copy. The status continues to name the command.
func (e *shareEraser) run(ctx context.Context, s *cli.Session, status api.Status) error {
	if status.DKEK.SoleShare != api.SoleShareStored {
		return nil
	}
	const hint = "run nodectl cluster upgrade --escrow DIR --seal-copy DIR as root on the node"
	if e.sealCopyDir == "" {
		s.App.Infof("warning: the disk of %s still has the DKEK; to erase it, %s", status.Node.Name, hint)
		return nil
	}
	err := e.erase(ctx, s, status.Node.Name)
	if err == nil || hints.Has(err) {
		return err
	}
	return cli.WithHint("the cluster is upgraded, but the node still stores the DKEK: "+hint, err)
}

func (e *shareEraser) erase(ctx context.Context, s *cli.Session, node string) error {
	if err := s.Operator().VerifyEscrowOfStoredDKEK(ctx); err != nil {
		return err
	}
	if err := sealcmd.RenewStoredSeal(ctx, s.App, e.configPath, node, e.sealCopyDir); err != nil {
		return err
	}
	status, err := s.Client.DKEKStatus(ctx)
	if err != nil {
		return err
	} else if status.SoleShare == api.SoleShareStored {
		return errors.New("the node has not erased its share, perhaps because it restarted")
	}
	s.App.Infof("erased the DKEK from the disk of %s: your escrow is now its only copy outside the device. "+
		"Destroy the copies of the old seal secret and of the data directory", node)
	return nil
}
