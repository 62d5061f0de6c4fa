package ceremony

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
)

// After a rekey, each device that has the former DKEK must be provisioned with the new one, which
// usually erases the device. If no other device can serve one of its keys, that key is unusable in
// the meantime. This file prevents such an outage, unless the operators accept it in the ceremony
// request. The check is made when the provision is opened, and again before the device is erased,
// because another device may fail in between.

// checkProvisionOutage returns an error if provisioning the target node's device would cause an
// outage that req does not accept. It is called when the provision is opened.
func (m *Manager) checkProvisionOutage(
	ctx context.Context, view *fsm.View, target dkek.NodeID, req *fsm.CeremonyRequest,
) error {
	// Until the keys have been rewrapped under the new DKEK, a device that has the former DKEK is not
	// erased at all: Device.CheckDKEKErasable refuses that.
	if _, rekeying := view.FormerSharing(); !rekeying || view.RewrapDue() {
		return nil
	}
	m.node.RefreshReports(ctx, view)
	facts := m.survey.Facts(view)
	return checkOutageAccepted(facts, facts.RefillOutage(target), req)
}

// checkOutageBeforeErase returns an error if this node's device has the former DKEK, and erasing it
// now would cause an outage that req does not accept. The error does not abort the ceremony, which
// continues once another device serves the keys.
func (r *runner) checkOutageBeforeErase(ctx context.Context, req *fsm.CeremonyRequest) error {
	former, rekeying := r.node.View().FormerSharing()
	if !rekeying {
		return nil
	}
	// HasDKEK is false if the device fails to respond. So the cached result of the last probe
	// (HasFormerDKEK) counts too, unless this runner may have erased the device since. If that probe
	// failed as well, the check is skipped.
	hadFormerDKEK := r.manager.device.HasFormerDKEK(r.node.View()) && !r.ownDevice.initialiseStarted
	hasFormerDKEK := hadFormerDKEK || r.manager.device.HasDKEK(ctx, former.KCV)
	if !hasFormerDKEK {
		return nil
	}

	view, err := r.node.LatestView(ctx)
	if err != nil {
		return err
	}
	r.node.RefreshReports(ctx, view)
	facts := r.manager.survey.Facts(view)
	err = checkOutageAccepted(facts, facts.OutageNow(r.node.ID()), req)
	if outageErr, ok := errors.AsType[*fsm.Error](err); ok && !facts.Hosted {
		// Where an outage can be accepted, the message ends with the command that accepts it. That
		// command would only wait for this ceremony, so the operator has to deny the ceremony first.
		outageErr.Message += ", after nodectl ceremony deny " + r.id.String()
	}
	return err
}

// checkOutageAccepted returns an error if there is an outage that is not accepted. outage describes
// the outage, and is "" if there is none.
//
// If the nodes use a host program's Raft log (facts.Hosted), req cannot accept an outage: the
// provision needs that log, and the host program may need one of the keys to run it.
func checkOutageAccepted(facts safety.Facts, outage string, req *fsm.CeremonyRequest) error {
	if outage == "" || (facts.OutageAcceptable() && req.AcceptsOutage()) {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: outage + ": " + facts.OutageRemedy()}
}
