package ceremony

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// After a rekey, each device that has the former DKEK must be provisioned with the new one, which
// usually erases the device. If no other device can serve one of its keys, that key is unusable in
// the meantime. This file prevents such an outage, unless the operators accept it in the ceremony
// request. The check is made when the provision is opened, and again before the device is erased,
// because another device may fail in between.
//
// A cluster is hosted (facts.Hosted) if its nodes are embedded and store their state in the Raft log of
// their host program. Such a cluster cannot accept an outage, because that could deadlock: the provision
// needs the log, and the host program may need one of the unavailable keys to run the log.

// checkProvisionOutage returns an error if provisioning the target node's device would cause an
// outage that req does not accept, or erase it too early. It is called when the provision is opened.
func (m *Manager) checkProvisionOutage(
	ctx context.Context, view *fsm.View, target dkek.NodeID, req *fsm.CeremonyRequest,
) error {
	// The check applies only during a rekey, and only once the keys have been rewrapped under the new
	// DKEK. Before that, Device.CheckDKEKErasable refuses to erase a device that has the former DKEK.
	if _, rekeying := view.FormerSharing(); !rekeying || view.RewrapDue() {
		return nil
	}
	m.node.RefreshReports(ctx, view) // poll the members for their status
	facts := m.survey.Facts(view)    // a summary of the members' devices and the keys that they serve
	if err := checkEscrowNotDue(facts, target); err != nil {
		return err
	}
	if err := checkRefillLoss(facts, target); err != nil {
		return err
	}
	return checkOutageAccepted(facts, facts.DescribeRefillOutage(target), req)
}

// checkOutageBeforeErase returns an error if this node's device has the former DKEK, and erasing it
// now would cause an outage that req does not accept. The error does not abort the ceremony, which
// continues once another device serves the keys.
func (r *runner) checkOutageBeforeErase(ctx context.Context, req *fsm.CeremonyRequest) error {
	former, rekeying := r.node.View().FormerSharing()
	if !rekeying {
		return nil
	}
	if !r.ownDeviceHasFormerDKEK(ctx, former.KCV) {
		return nil
	}

	view, err := r.node.LatestView(ctx)
	if err != nil {
		return err
	}
	r.node.PollMembers(ctx, view) // a cached report may predate the erasure of the previous device
	facts := r.manager.survey.Facts(view)
	if err := checkEscrowNotDue(facts, r.node.ID()); err != nil {
		return err
	}
	if err := checkEarlierRefills(facts, req); err != nil {
		return err
	}
	if err := checkRefillLoss(facts, r.node.ID()); err != nil {
		return err
	}
	// DescribeOutageNow is stricter than the check at the opening. For example, it does not count on a device
	// that is still loading its keys.
	err = checkOutageAccepted(facts, facts.DescribeOutageNow(r.node.ID()), req)
	if outageErr, ok := errors.AsType[*fsm.Error](err); ok && !facts.Hosted {
		// The message ends with the command that accepts the outage. While this ceremony is open, that
		// command would only wait for the ceremony, so the operator has to deny the ceremony first.
		outageErr.Message += ", " + hints.For(cause.OutageWhileOpen, r.id)
	}
	return err
}

// ownDeviceHasFormerDKEK reports whether a cached or a new query shows that this node's device has the former
// DKEK. A new query alone is not enough, because HasDKEK also returns false if the query fails.
func (r *runner) ownDeviceHasFormerDKEK(ctx context.Context, formerKCV dkek.KCV) bool {
	cachedHasFormer := r.manager.device.HasFormerDKEK(r.node.View())
	cacheIsStale := r.ownDevice.initialiseStarted // this runner has begun to erase the device
	if cachedHasFormer && !cacheIsStale {
		return true
	}
	return r.manager.device.HasDKEK(ctx, formerKCV)
}

// checkEscrowNotDue returns an error if the target has a card or token with the former DKEK, while people have files
// of that DKEK but none of the new one. A blank device can be provisioned, because that erases nothing.
func checkEscrowNotDue(facts safety.Facts, target dkek.NodeID) error {
	i := slices.IndexFunc(facts.Devices, func(d safety.Device) bool {
		return d.Node == target && d.KCV == facts.Former.KCV && !devicekind.Named(d.Kind).Software
	})
	if i < 0 || !facts.EscrowDue() {
		return nil
	}
	return cause.EscrowOutdated.Wrap(local.WrongState(
		"the device of %s cannot be erased until the new DKEK has an escrow, "+
			"because people have files of the former DKEK only", facts.Devices[i].Name))
}

// checkEarlierRefills makes a plan's provision wait until the devices that were erased earlier have their keys back.
// If one of them has failed, it returns an [approval.AbortError], so that the remaining devices retain the former DKEK.
// A provision outside a plan is exempt, because it is how operators continue once they have examined the failure.
func checkEarlierRefills(facts safety.Facts, req *fsm.CeremonyRequest) error {
	if req.PlanStep() == (fsm.StepRef{}) {
		return nil
	}
	refills := facts.PendingRefills()
	if refills.Failures != nil {
		return &approval.AbortError{Detail: "the device was not erased: " + strings.Join(refills.Failures, "; ")}
	}
	if refills.Loading != nil {
		return &fsm.Error{Code: fsm.WrongState, Message: strings.Join(refills.Loading, "; ")}
	}
	return nil
}

// checkRefillLoss returns an error if the target's device is the last one for keys that a reloaded device has failed to
// load. The target may fail in the same way, so accepting a temporary outage does not override this check.
func checkRefillLoss(facts safety.Facts, target dkek.NodeID) error {
	if loss := facts.DescribeRefillLoss(target); loss != "" {
		return &fsm.Error{Code: fsm.WrongState, Message: loss}
	}
	return nil
}

// checkOutageAccepted returns an error if there is an outage that is not accepted. outage describes
// the outage, and is "" if there is none.
func checkOutageAccepted(facts safety.Facts, outage string, req *fsm.CeremonyRequest) error {
	if outage == "" || (facts.OutageAcceptable() && req.AcceptsOutage()) {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: outage + ": " + facts.OutageRemedy()}
}
