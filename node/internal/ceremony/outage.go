package ceremony

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
)

// checkProvisionOutage refuses to open the refill of the last device that serves a key, unless the Open accepts that.
func (c *Manager) checkProvisionOutage(ctx context.Context, view *fsm.View, target dkek.NodeID, open *fsm.CeremonyRequest) error {
	if _, replacing := view.FormerSharing(); !replacing || view.RewrapDue() { // no device is erased before the rewrap
		return nil
	}
	c.node.RefreshReports(ctx, view)
	facts := c.survey.Facts(view)
	return checkOutageAccepted(facts, facts.RefillOutage(target), open)
}

// checkOutageBeforeErase returns an error while this node's device has the former DKEK and is the last one that serves a key,
// unless the operators have signed that outage. The ceremony stays open, and goes on when another device serves.
func (r *runner) checkOutageBeforeErase(ctx context.Context, open *fsm.CeremonyRequest) error {
	former, replacing := r.node.View().FormerSharing()
	seen := r.manager.device.HasFormerDKEK(r.node.View()) && !r.ownDevice.initialiseStarted // a device that fails to answer once must not pass
	if !replacing || !seen && !r.manager.device.HasDKEK(ctx, former.KCV) {
		return nil
	}
	view, err := r.node.LatestView(ctx)
	if err != nil {
		return err
	}
	r.node.RefreshReports(ctx, view)
	facts := r.manager.survey.Facts(view)
	err = checkOutageAccepted(facts, facts.OutageNow(r.node.ID()), open)
	if refused, ok := errors.AsType[*fsm.Error](err); ok && !facts.Hosted {
		refused.Message += ", after nodectl ceremony deny " + r.id.String() // otherwise that command only waits for this ceremony
	}
	return err
}

func checkOutageAccepted(facts safety.Facts, outage string, open *fsm.CeremonyRequest) error {
	if outage == "" || facts.OutageAcceptable() && open.AcceptsOutage() {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: outage + ": " + facts.OutageRemedy()}
}
