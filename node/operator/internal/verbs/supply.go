package verbs

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
)

// SupplyIfNeeded sends the caller's escrow share if the approved ceremony c is waiting for a DKEK that its node does
// not store. A missing file is an error only if nobody else has a share. The caller must have opened or chosen c.
// If no further share is needed, it clears c.Waiting, which is then stale.
func (v *Verbs) SupplyIfNeeded(ctx context.Context, c *api.Ceremony) error {
	if !c.NeedsDKEK || c.State != api.CeremonyApproved || v.Trust.File == nil {
		return nil
	}
	if req, err := fsm.ParseCeremonyRequest(c.Open); err != nil || !safety.UsesDKEK(req.Kind) {
		return err
	}
	left, err := localfile.SupplyDKEKs(ctx, v.Session, func(needs api.DKEKNeeds) []string { return needs.Missing })
	if err == nil && len(left) == 0 {
		c.Waiting = nil
	}
	if !errors.Is(err, localfile.ErrNoEscrowFile) {
		return err
	}

	cluster, statusErr := v.Client.ClusterStatus(ctx)
	switch status := cluster.DKEK; {
	case statusErr != nil:
		return statusErr
	case status.Escrow == nil && status.Rekey == nil && cluster.Keys.Versions == 0:
		return hints.Wrap("the cluster has no keys yet: wipe the node, and set it up again",
			errors.New("the node has restarted before the DKEK had an escrow, and does not store the DKEK"))
	case status.Escrow != nil && len(status.Escrow.People) > 1:
		return nil // the progress shows the command for the other people
	}
	return cause.EscrowNotSupplied.Wrap(err, api.OneLine(c.ID))
}

// VerifyEscrowOfStoredDKEK supplies every DKEK that a node with hardware still stores, which shows the node that its
// escrows work.
func (v *Verbs) VerifyEscrowOfStoredDKEK(ctx context.Context) error {
	left, err := localfile.SupplyDKEKs(ctx, v.Session, func(needs api.DKEKNeeds) []string { return needs.Stored })
	if err == nil && len(left) > 0 {
		return hints.Wrap("the other people must run the same command within ten minutes",
			fmt.Errorf("the escrow of the DKEK %s requires more shares than yours", strings.Join(left, " and ")))
	}
	return err
}
