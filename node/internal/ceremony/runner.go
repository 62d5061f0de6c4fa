package ceremony

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// runner does this node's part of one ceremony, step by step: it looks at the
// committed state, does what is next, and looks again.
type runner struct {
	manager *Manager
	node    *local.Node
	id      fsm.CeremonyID
	wakeCh  chan struct{} // buffered 1

	gathered       *gatheredShares // the releases received so far, still sealed
	gatheredFormer *gatheredShares // the same for the former DKEK, in a rewrap
	rejectedShares []string        // who sent what is not its share, and why it was refused
	ownDevice      ownDeviceState  // what was done with this node's device
	drillResult    *string         // what a drill found, when that is reported
	keyImport      keyImportState

	mu           sync.Mutex
	activity     string    // for people
	lastErr      error     // why the last step failed
	failingSince time.Time // when the steps began to fail
}

func (r *runner) wake() {
	select {
	case r.wakeCh <- struct{}{}:
	default:
	}
}

// run ends when the ceremony does. A step that fails is tried again until the ceremony expires.
func (r *runner) run(ctx context.Context) {
	ticker := time.NewTicker(stepInterval)
	defer ticker.Stop()
	defer r.manager.removeRunnerAndWipe(r.id)
	defer r.wipeSecrets()
	var notBefore time.Time // of the next attempt, after a step failed
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.wakeCh:
		case <-ticker.C:
		}
		if time.Now().Before(notBefore) {
			continue
		}
		old := r.node.StateMayBeIncomplete() // asked before the step, so that a false is true for its state
		over, err := r.step(ctx)
		if over || ctx.Err() != nil {
			return
		}
		r.recordStepError(err, old)
		if err != nil {
			notBefore = time.Now().Add(stepInterval)
		}
	}
}

// wipeSecrets wipes what the ceremony left in memory.
func (r *runner) wipeSecrets() {
	r.gathered.wipe()
	r.gatheredFormer.wipe()
	r.gathered, r.gatheredFormer = nil, nil
	r.manager.mu.Lock()
	defer r.manager.mu.Unlock()
	r.manager.wipeSecretsLocked(r.id)
}

// recordStepError keeps the error of a step for people, and logs it if it is new. old says that the state may be
// from before the start: the ceremony may have ended since, so the error means nothing.
func (r *runner) recordStepError(err error, old bool) {
	if old {
		err = nil
	}
	r.mu.Lock()
	changed := err != nil && (r.lastErr == nil || r.lastErr.Error() != err.Error())
	if r.lastErr == nil {
		r.failingSince = time.Now()
	}
	r.lastErr = err
	r.mu.Unlock()
	if changed {
		r.node.Logger().Warn("ceremony: a step failed and is tried again", "ceremony", r.id, "reason", err)
	}
}

func (r *runner) setActivity(doing string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.activity = doing
}

// step does this node's next step. over says that there is nothing left to do.
func (r *runner) step(ctx context.Context) (over bool, err error) {
	view := r.node.View()
	row, ok := view.Ceremony(r.id)
	if !ok {
		return true, nil
	}
	if row.Outcome != fsm.OutcomeOpen {
		return r.stepAfterClose(ctx, view, row)
	}
	open, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return false, err
	}
	if late := r.node.Now().UnixMilli() - row.Expires; late > 0 {
		// The leader closes it. The others do so later, in case the leader hangs.
		if !r.node.IsLeader() && late < followerCloseDelay.Milliseconds() {
			return false, nil
		}
		// A node that is cut off cannot close the ceremony, so forget first. Then ask for the
		// clocks: one may have been set a moment ago.
		r.wipeSecrets()
		r.node.RefreshReports(ctx, view)
		return false, r.closeCeremony(ctx, fsm.OutcomeExpired, cmp.Or(r.node.ClockWarnings(), r.manager.describeUnfinishedSteps(view, row, open)))
	}
	if run := kindSpecs[open.Kind].step; run != nil { // the Open is signed, and the kind in the row is not
		err = run(r, ctx, view, row, open)
	}
	var failed *approval.AbortError
	switch {
	case errors.As(err, &failed) && row.MayGiveUp(r.node.ID()):
		return false, r.closeCeremony(ctx, fsm.OutcomeFailed, failed.Detail)
	case errors.Is(err, ErrLost) && row.MayGiveUp(r.node.ID()):
		return false, r.closeCeremony(ctx, fsm.OutcomeLost, "at "+r.node.Name())
	}
	if now, ok := r.node.View().Ceremony(r.id); ok && now.Outcome != fsm.OutcomeOpen {
		return false, nil // it ended meanwhile
	}
	return false, err
}

// onceApproved returns a step that waits for the approvals, and ends the ceremony if this node's recipient key is gone.
func onceApproved(next stepFunc) stepFunc {
	return func(r *runner, ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		keyGone := slices.Contains(row.Recipients, r.node.ID()) && r.manager.recipientKeyFor(r.id) == nil
		switch {
		case keyGone && !r.hasReported(row) && !r.isAlreadyProvisioned(ctx, row, open):
			return r.confirmKeyLost(ctx)
		case row.Approved == 0:
			r.setActivity("waiting for approvals")
			return nil
		}
		return next(r, ctx, view, row, open)
	}
}

// confirmKeyLost ends the ceremony because this node's recipient key is gone, unless this node has done
// its part: after a start the state may lag behind.
func (r *runner) confirmKeyLost(ctx context.Context) error {
	view, err := r.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if row, ok := view.Ceremony(r.id); !ok || row.Outcome != fsm.OutcomeOpen || r.hasReported(row) {
		return nil
	}
	return ErrLost
}

// hasReported reports whether this node has done its part, and needs its recipient key no longer.
func (r *runner) hasReported(row *fsm.Ceremony) bool { return hasReportFrom(row.Reports, r.node.ID()) }

// isAlreadyProvisioned reports whether the device to be provisioned has the DKEK already: an earlier process
// stopped after it had imported the last share.
func (r *runner) isAlreadyProvisioned(ctx context.Context, row *fsm.Ceremony, open *fsm.CeremonyRequest) bool {
	return row.Kind == fsm.CeremonyProvision && r.manager.device.HasDKEK(ctx, open.Source.KCV)
}

// closeCeremony commits how the ceremony ended, under this node's own signature.
func (r *runner) closeCeremony(ctx context.Context, outcome fsm.Outcome, detail string) error {
	detail = text.Clip(detail, fsm.MaxReasonLen)
	signed, err := fsm.SignStatement(r.node.CurrentKey().Signer, fsm.DomainClose, &fsm.CloseStatement{
		Cluster: r.node.ClusterID(), Ceremony: r.id, Node: r.node.ID(), Outcome: outcome, Detail: detail,
	})
	if err != nil {
		return err
	}
	_, err = r.node.ProposeAsSelf(ctx, &fsm.CeremonyClose{Signed: signed})
	return err
}

// stepCreateOrReshare is a create or a reshare: deal, collect, acknowledge, prove.
func (r *runner) stepCreateOrReshare(ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
	sharing, ok := view.Sharing(open.Plan.Epoch, open.Plan.Attempt)
	if !ok {
		return &approval.AbortError{Detail: "its sharing is forgotten"}
	}
	if err := r.checkDeviceBeforeDeal(ctx, view, row); err != nil {
		return err
	}
	if open.Plan.DealerIndex(r.node.ID()) >= 0 {
		if r.needsShareFiles(open, sharing) {
			r.setActivity(fmt.Sprintf("waiting for share files: on this node, nodectl %s FILE...", openCommandFor(open, r.node.Name())))
			return nil
		}
		if err := r.dealToHolders(ctx, view, sharing); err != nil {
			return err
		}
	}
	if open.Plan.HolderIndex(r.node.ID()) >= 0 && !slices.Contains(sharing.Acked, r.node.ID()) {
		if !sharing.Dealt() {
			r.setActivity("waiting for the dealers")
			return nil
		}
		return r.collectAndAckShare(ctx, view, sharing)
	}
	if sharing.Status != fsm.SharingStaged {
		r.setActivity("waiting for the holders")
		return nil
	}
	r.manager.wipeSubShares(r.id)
	if quorum := assignedProofQuorum(open.Plan, r.node.ID()); quorum != nil && !r.hasReported(row) && hasProofDevice(open, r.node.ID()) {
		return r.proveQuorum(ctx, view, row, open, quorum)
	}
	if r.hasReported(row) {
		r.wipeSecrets() // this node has done its part, and the others may take until the expiry
	}
	if !allProversReported(row, open) {
		r.setActivity("waiting for the other devices")
		return nil
	}
	if !r.node.IsLeader() {
		r.setActivity("waiting for the leader to end it")
		return nil
	}
	if without := r.manager.holdersWithoutProofDevice(view, open); len(without) > 0 {
		return r.closeCeremony(ctx, fsm.OutcomeUnproven,
			"no scratch device at "+strings.Join(without, ", ")+": the shares of before stay until a drill at each has proven the new ones")
	}
	return r.succeedIfHoldersAvailable(ctx, view, sharing, "")
}

// checkDeviceBeforeDeal checks this node's device once, before the node deals in a create. If the device cannot
// be used, the node deals nothing, and so no dealer gives anything to anybody.
func (r *runner) checkDeviceBeforeDeal(ctx context.Context, view *fsm.View, row *fsm.Ceremony) error {
	if r.ownDevice.checkedBeforeDeal || row.Kind != fsm.CeremonyCreate || !slices.Contains(row.Recipients, r.node.ID()) || r.hasReported(row) {
		return nil
	}
	a, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err == nil {
		err = r.checkMayProvision(ctx, a.Request)
	}
	r.ownDevice.checkedBeforeDeal = err == nil
	return err
}

// allProversReported reports whether all nodes that prove a new sharing have done so.
func allProversReported(row *fsm.Ceremony, open *fsm.CeremonyRequest) bool {
	for _, h := range open.Plan.Holders {
		if assignedProofQuorum(open.Plan, h.Node) != nil && !hasReportFrom(row.Reports, h.Node) && hasProofDevice(open, h.Node) { // proves checks signatures
			return false
		}
	}
	return true
}

// hasProofDevice tells whether a recipient has a device to prove its quorum in.
func hasProofDevice(open *fsm.CeremonyRequest, id dkek.NodeID) bool {
	entry, err := open.Recipient(id)
	return err == nil && entry.DeviceKind != fsm.NoDevice
}

// holdersWithoutProofDevice names the holders that have no such device.
func (c *Manager) holdersWithoutProofDevice(view *fsm.View, open *fsm.CeremonyRequest) (names []string) {
	for _, h := range open.Plan.Holders {
		if !hasProofDevice(open, h.Node) {
			names = append(names, c.memberNameOrID(view, h.Node))
		}
	}
	slices.Sort(names)
	return names
}

// assignedProofQuorum is the quorum that a holder proves; nil for others. Every holder proves one, since
// it erases an old share only after it has seen the check value itself.
//
// A dealer that dealt inconsistently may report a value that it has not seen, so the proofs of
// the others must show the fault. If there are enough holders, each quorum is proven by two.
// With the least threshold and an odd number of holders, one proof is missing for that. Then
// the second prover of the first quorum proves another one, which contains the last holder of
// the first quorum and that of the last quorum: these two quorums are proven only once.
func assignedProofQuorum(plan *dkek.Plan, id dkek.NodeID) []dkek.NodeID {
	quorums := dkek.ProofQuorums(plan)
	at, n, t := plan.HolderIndex(id), len(plan.Holders), plan.Threshold
	switch {
	case at < 0:
		return nil
	case at == len(quorums) && n == 2*len(quorums)-1:
		quorum := slices.Clone(quorums[0][:t-2])
		return append(quorum, plan.Holders[t-1].Node, plan.Holders[n-1].Node)
	}
	return quorums[at%len(quorums)]
}

// hasReportFrom tells whether a node's device has reported.
func hasReportFrom(reports []fsm.Signed, id dkek.NodeID) bool {
	return slices.ContainsFunc(reports, func(s fsm.Signed) bool {
		var report fsm.ReportStatement
		return s.DecodeUnverified(&report) == nil && report.Node == id
	})
}
