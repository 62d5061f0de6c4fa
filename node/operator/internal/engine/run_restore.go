package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// switchRunner carries out a [plan.Restore]: it stages the restored state at every node, and then switches each to it.
type switchRunner struct {
	unreported string // the member for whose report of its device the last call of done was waiting, if any
}

// done reports whether all nodes have switched, have a quorum, and have reported their blank devices. A majority would
// not do, because the author of an interrupted run would then leave out the other nodes. It also updates the caller's
// cluster file.
func (s *switchRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	s.unreported = ""
	if !v.isRestoring() {
		return true, nil
	}
	status := v.QueryRestore(ctx, v.plan)
	if err := v.PinRestore(ctx, v.plan, status); err != nil {
		return false, err
	}
	if status.Switched < status.Nodes || !status.Quorum {
		return false, nil
	}
	for _, step := range v.plan.Steps {
		provision, ok := step.Terms.(*plan.Provision)
		if !ok {
			continue
		}
		m, _ := v.plan.Member(provision.Node) // the review of the plan has checked the ID
		reported, err := v.isDeviceReported(ctx, m.ID)
		if err != nil {
			return false, fmt.Errorf("cannot check the device of %s: %w", m.Name, err)
		}
		if !reported {
			s.unreported = m.Name
			return false, nil
		}
	}
	if err := v.journal.RemoveState(); err != nil {
		return false, err
	}
	return true, v.EndRestore()
}

// IsDeviceUsable reports whether the state of d is one in which it can serve the cluster's keys.
func IsDeviceUsable(d api.Device) bool {
	return d.State == string(hsm.Ready) || d.State == api.DeviceFormer
}

// isDeviceReported reports false if the members list the device of node as usable, but the node does not confirm that.
// The restored state describes each device as it was in the base, until its node has reported to the new leader. The
// step that provisions the device would meanwhile count as done.
func (r *Run) isDeviceReported(ctx context.Context, node string) (bool, error) {
	listedWithoutDKEK, err := r.majorityOfViews(ctx, func(ctx context.Context, v *memberView) (bool, error) {
		st, err := v.status(ctx)
		return !IsDeviceUsable(wire.MemberDevice(st, node)), err
	})
	if listedWithoutDKEK || err != nil {
		return listedWithoutDKEK, err
	}
	device, err := r.Client.DeviceInfo(ctx, api.DeviceQuery{Node: node})
	return err == nil && IsDeviceUsable(device.Device), err
}

func (s *switchRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	signed, err := r.collectRestoreApprovals(ctx, step)
	if err != nil {
		return none, err
	}
	// A switch cannot be undone, so none happens while any node might still refuse the state.
	unswitched, err := r.stageEverywhere(ctx, signed)
	if err != nil {
		return none, err
	}
	// The survivors come first, because only they can still refuse: one may have found a leader, or new entries.
	for _, m := range unswitched {
		r.reportProgress(fmt.Sprintf("%s: switching %s", step, m.Name))
		if err := r.CheckPlanStillValid(ctx); err != nil {
			return none, err
		}
		if _, err := r.Client.RestoreSwitch(client.WithMember(ctx, m), signed); err != nil {
			return none, fmt.Errorf("node %s: %w", m.Name, err)
		}
	}
	if s.unreported != "" {
		return none, plan.WaitingError(fmt.Sprintf("waiting for %s to report its device; %s", s.unreported,
			hints.For(cause.NodeDeviceFailed, s.unreported)))
	}
	if r.plan.RestoreTerms().Hosted {
		return none, plan.WaitingError("waiting for the host program's log; its leader must be a node that responds")
	}
	return none, plan.WaitingError("waiting for the nodes to reopen and elect a leader")
}

// collectRestoreApprovals returns the restore with enough signatures, or a [plan.WaitingError]. It stores them in the
// journal, because a node loses the operators' reports when it switches.
func (r *Run) collectRestoreApprovals(ctx context.Context, step *plan.Step) (api.SignedRestore, error) {
	signed, err := journal.Read[api.SignedRestore](r.journal, journal.RecordRestore)
	if err != nil || signed.Approvals != nil {
		return signed, err
	}
	signed.Approvals = r.plan.restoreApprovals(r.reports())
	have, needed := len(signed.Approvals), step.Operators.Approvals
	if have >= needed {
		return signed, journal.Write(r.journal, journal.RecordRestore, signed)
	}
	if err := r.CheckNoOlderRestore(ctx, r.plan); err != nil {
		return signed, err
	}
	missing := slices.DeleteFunc(slices.Clone(step.Operators.Operators), func(o fsm.Operator) bool {
		isOwn := func(a api.Approval) bool { return a.Operator == o.Fingerprint().String() }
		return slices.ContainsFunc(signed.Approvals, isOwn)
	})
	return signed, plan.WaitingError(fmt.Sprintf("%d of %d approvals; other operators run the same command; %s",
		have, needed, r.notApprovedMessage(missing)))
}

// stageEverywhere sends the state to each node that does not have it, and returns the nodes that have yet to switch.
func (r *Run) stageEverywhere(ctx context.Context, signed api.SignedRestore) (unswitched []api.Endpoint, _ error) {
	nodes := r.presentNodesOfRestore(r.plan)
	progress, errs := make([]api.RestoreProgress, len(nodes)), make([]error, len(nodes))
	var staging sync.WaitGroup
	for i, m := range nodes {
		staging.Go(func() { progress[i], errs[i] = r.stageAt(client.WithMember(ctx, m), signed) })
	}
	staging.Wait()
	for i, m := range nodes {
		if apiErr, ok := errors.AsType[*api.Error](errs[i]); ok && apiErr.NoCluster {
			return nil, explainSetupErr(m, errs[i])
		} else if errs[i] != nil {
			return nil, fmt.Errorf("node %s: %w", m.Name, errs[i])
		} else if !progress[i].Switched {
			unswitched = append(unswitched, m)
		}
	}
	return unswitched, nil
}

// stageAt sends the state to the node that ctx selects, unless the node has staged it or has switched to it.
func (r *Run) stageAt(ctx context.Context, signed api.SignedRestore) (api.RestoreProgress, error) {
	request := api.RestoreStageRequest{SignedRestore: signed}
	progress, err := r.Client.RestoreStage(ctx, request)
	if err != nil || progress.Staged || progress.Switched {
		return progress, err
	}
	request.State = r.journal.State()
	return r.Client.RestoreStage(ctx, request)
}

// classifyTimeout limits the wait for a restored node to compare the objects in its device with the state.
const classifyTimeout = 10 * time.Second

// ReportQuarantinedVersions warns of the key versions that are in a member's device, but not in the restored state. A
// restore does not adopt them, because no evidence shows what restrictions they had.
func (e *Engine) ReportQuarantinedVersions(ctx context.Context) {
	for _, m := range e.Trust.Members() {
		device, err := e.awaitClassifiedDevice(ctx, m)
		if err != nil {
			e.Warnf("cannot check the device of %s for keys that the restored cluster does not have: %v; %s", m.Name,
				err, hints.For(cause.ObjectsQuarantined, m.Name))
		}
		var labels []string
		for _, object := range device.Aside {
			if object.Incarnation > 0 { // otherwise another program has created it
				labels = append(labels, api.OneLine(object.Label))
			}
		}
		if device.MoreAside > 0 {
			labels = append(labels, fmt.Sprintf("up to %d more", device.MoreAside))
		}
		if labels != nil {
			e.Warnf("the device of %s has key versions that the restored cluster does not: %s; %s", m.Name,
				strings.Join(labels, ", "), hints.For(cause.VersionsQuarantined))
		}
	}
}

// awaitClassifiedDevice returns the description of m's device, once m has compared its objects with the state.
func (e *Engine) awaitClassifiedDevice(ctx context.Context, m api.Endpoint) (api.DeviceDetails, error) {
	ctx, cancel := context.WithTimeout(client.WithMember(ctx, m), classifyTimeout)
	defer cancel()
	for {
		device, err := e.Client.DeviceInfo(ctx, api.DeviceQuery{Node: m.ID})
		if err != nil || device.UnknownObjects == 0 {
			return device, err
		}
		if err := retry.Sleep(ctx, PostInterval); err != nil {
			return device, err
		}
	}
}
