package ceremony

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// Terms used in this file:
//
//   - A ceremony's row is its record in the replicated state. row.Open is the encoded ceremony request,
//     and row.Approved is the log index at which the ceremony was approved, or 0 until then.
//   - A quorum is any t holders of a sharing, where t is its threshold. It is not a Raft majority.
//   - To prove a quorum is to load its shares into a device and obtain the expected check value.
//   - A report is a node's signed statement of the check value that it obtained from a quorum.
//   - A rewrap is the ceremony of a rekey that re-encrypts the keys from the former DKEK to the new one.

// A runner performs this node's part of one ceremony, in its own goroutine. Every node has a runner
// for each open ceremony, even if it has no role in it, because any node may have to close the
// ceremony when it expires.
//
// The runner works in steps. Each step reads the replicated state, does what this node has to do
// next, and commits the result. A step that fails is retried until the ceremony is closed. Because
// progress is read from the state, a runner can resume after a restart, provided that it needs no
// secret that was only in memory (see [ErrLost]).
//
// One such secret is the recipient key. A node that receives shares in a ceremony is a recipient. It
// generates a key for that ceremony alone, and the shares are encrypted to that key.
type runner struct {
	manager *Manager
	node    *local.Node
	id      fsm.CeremonyID
	wakeCh  chan struct{} // requests a step; has a buffer of 1

	// These fields carry results from one step to the next. Only the runner's goroutine uses them.
	gathered       *gatheredShares // the shares received so far, or nil
	gatheredFormer *gatheredShares // likewise for the former DKEK, in a rewrap
	rejectedShares []string        // "holder: reason" for each invalid share; see gatherShareFrom
	ownDevice      ownDeviceState  // what has already been done with the node's own device
	drillResult    *string         // the summary of a drill; nil until all its reports are committed
	scratch        scratchState    // what has already been done with the scratch device
	keyImport      keyImportState  // the progress of a ceremony that imports keys

	mu           sync.Mutex // protects the following fields
	activity     string     // what the runner is doing or waiting for, for display
	lastErr      error      // the last step's error, or nil; see recordStepError
	failingSince time.Time  // when the current series of failures began, if lastErr is not nil
}

// wake requests a step without waiting for the next tick. It does not block.
func (r *runner) wake() {
	select {
	case r.wakeCh <- struct{}{}:
	default:
	}
}

// run performs a step whenever the runner is woken, and otherwise once per stepInterval. After a failed
// step, it pauses for at least stepInterval. It returns when no work is left or ctx is done, and then
// wipes the ceremony's secrets.
func (r *runner) run(ctx context.Context) {
	ticker := time.NewTicker(stepInterval)
	defer ticker.Stop()
	defer r.manager.removeRunnerAndWipe(r.id)
	defer r.wipeSecrets() // removeRunnerAndWipe cannot wipe the shares that r has gathered

	var retryAt time.Time // the earliest time for the next step after a failure
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.wakeCh:
		case <-ticker.C:
		}
		if time.Now().Before(retryAt) {
			continue
		}

		// The state is incomplete while the node catches up with the log after a start. Check this
		// before the step: afterwards the node may have caught up, although the step saw an old state.
		stateMayBeOld := r.node.StateMayBeIncomplete()
		done, err := r.step(ctx)
		if done || ctx.Err() != nil {
			return
		}
		r.recordStepError(err, stateMayBeOld)
		if err != nil {
			retryAt = time.Now().Add(stepInterval)
		}
	}
}

// wipeSecrets wipes the ceremony's secrets from memory: the gathered shares, the dealt sub-shares
// and the recipient key, with which this node decrypts the shares that it receives.
func (r *runner) wipeSecrets() {
	r.gathered.wipe()
	r.gatheredFormer.wipe()
	r.gathered, r.gatheredFormer = nil, nil
	r.manager.mu.Lock()
	defer r.manager.mu.Unlock()
	r.manager.wipeSecretsLocked(r.id)
}

// recordStepError stores the result of a step for display, and logs err if it differs from the
// previous error.
//
// If stateMayBeOld is true, err is treated as nil. A node that replays its log after a start sees
// ceremonies as open that were closed long ago, and their steps are expected to fail.
func (r *runner) recordStepError(err error, stateMayBeOld bool) {
	if stateMayBeOld {
		err = nil
	}
	r.mu.Lock()
	isNew := err != nil && (r.lastErr == nil || r.lastErr.Error() != err.Error())
	if r.lastErr == nil {
		r.failingSince = time.Now()
	}
	r.lastErr = err
	r.mu.Unlock()
	if isNew {
		r.node.Logger().Warn("ceremony: a step failed, will retry", "ceremony", r.id, "reason", err)
	}
}

// setActivity sets the text that [Info.Doing] shows.
func (r *runner) setActivity(activity string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.activity = activity
}

// step performs this node's next step in the ceremony, and reports whether the runner can exit.
//
// The work itself is done by a [stepFunc], which depends on the kind of ceremony. An error from that
// function normally leads to a retry. Two errors are final: an [approval.AbortError] closes the
// ceremony as failed, and [ErrLost] closes it as lost: a secret that was only in memory is gone. Only a node
// with a role in the ceremony may close it in this way ([fsm.Ceremony.MayGiveUp]). Any other node retries.
func (r *runner) step(ctx context.Context) (done bool, err error) {
	view := r.node.View()
	row, ok := view.Ceremony(r.id)
	if !ok {
		return true, nil
	}
	if row.Outcome != fsm.OutcomeOpen {
		return r.stepAfterClose(ctx, view, row)
	}
	req, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return false, err
	}

	now := r.node.CurrentLogTime(view)
	if row.MayGiveUp(r.node.ID()) { // a node would refuse its part in a ceremony that has expired by its own clock
		now = max(now, r.node.Now().UnixMilli())
	}
	if overdueMillis := now - row.Expires; overdueMillis > 0 {
		// The leader closes an expired ceremony. Followers do so after a delay, in case the leader
		// hangs.
		if !r.node.IsLeader() && overdueMillis < followerCloseDelay.Milliseconds() {
			return false, nil
		}
		return false, r.closeAsExpired(ctx, view, row, req)
	}

	// The kind selects the work, so take it from the request, which the operators sign. row.Kind is an
	// unsigned copy. A kind has no stepFunc if it leaves the runners no work to do.
	if doStep := kindSpecs[req.Kind].step; doStep != nil {
		err = r.stepOnceSupplied(ctx, view, row, req, doStep)
	}
	var abortErr *approval.AbortError
	switch {
	case errors.As(err, &abortErr) && row.MayGiveUp(r.node.ID()):
		return false, r.closeCeremony(ctx, fsm.OutcomeFailed, abortErr.Detail)
	case errors.Is(err, ErrLost) && row.MayGiveUp(r.node.ID()):
		return false, r.closeCeremony(ctx, fsm.OutcomeLost, "at "+r.node.Name())
	}
	if latest, ok := r.node.View().Ceremony(r.id); ok && latest.Outcome != fsm.OutcomeOpen {
		return false, nil // the ceremony was closed during the step, so an error no longer matters
	}
	return false, err
}

// closeAsExpired wipes the secrets of a ceremony that has expired, and closes it.
func (r *runner) closeAsExpired(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest,
) error {
	// Wipe first, because a node that is cut off from the cluster cannot close the ceremony.
	r.wipeSecrets()

	// A wrong clock can make a ceremony expire early. So if a member's clock is wrong, record that as the
	// reason, and otherwise list the unfinished steps.
	r.node.RefreshReports(ctx, view) // poll the members' status, since a clock may just have been set
	detail := cmp.Or(r.node.ClockWarnings(), r.manager.describeUnfinishedSteps(view, row, req))
	return r.closeCeremony(ctx, fsm.OutcomeExpired, detail)
}

// onceApproved returns a [stepFunc] that calls next once the ceremony is approved.
//
// The returned function also detects that a restart has destroyed this node's recipient key, so that the
// node can no longer decrypt shares. That is harmless if the node has already reported, or if the device
// that it was to provision already has the DKEK. Otherwise the ceremony cannot succeed. The check runs
// even before the approval, so that the operators do not approve such a ceremony.
func onceApproved(next stepFunc) stepFunc {
	return func(r *runner, ctx context.Context, view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) error {
		keyGone := slices.Contains(row.Recipients, r.node.ID()) && r.manager.recipientKeyFor(r.id) == nil
		if keyGone && !r.hasReported(row) && !r.isAlreadyProvisioned(ctx, row, req) {
			return r.confirmKeyLost(ctx) // the node still needs shares
		}
		if row.Approved == 0 {
			r.setActivity("waiting for approvals")
			return nil
		}
		return next(r, ctx, view, row, req)
	}
}

// confirmKeyLost is called when this node's recipient key is gone. It returns [ErrLost] if the
// latest state confirms that the key is still needed. The local state is not enough: after a restart,
// it may not yet contain a report that the node had already committed.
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

// hasReported reports whether row contains a report by this node.
func (r *runner) hasReported(row *fsm.Ceremony) bool { return HasReportFrom(row.Reports, r.node.ID()) }

// isAlreadyProvisioned reports whether the ceremony is a provision and this node's device already
// has its DKEK. That is the case if, for example, the node crashed after loading the DKEK but
// before reporting.
func (r *runner) isAlreadyProvisioned(ctx context.Context, row *fsm.Ceremony, req *fsm.CeremonyRequest) bool {
	return row.Kind == fsm.CeremonyProvision && r.manager.device.HasDKEK(ctx, req.Source.KCV)
}

// closeCeremony signs and commits the outcome of the ceremony. It truncates detail if it is too long.
func (r *runner) closeCeremony(ctx context.Context, outcome fsm.Outcome, detail string) error {
	detail = text.Truncate(detail, fsm.MaxReasonLen)
	signed, err := fsm.SignStatement(r.node.CurrentKey().Signer, fsm.DomainClose, &fsm.CloseStatement{
		Cluster:  r.node.ClusterID(),
		Ceremony: r.id,
		Node:     r.node.ID(),
		Outcome:  outcome,
		Detail:   detail,
	})
	if err != nil {
		return err
	}
	_, err = r.node.ProposeAsSelf(ctx, &fsm.CeremonyClose{Signed: signed})
	return err
}

// stepCreateOrReshare is the [stepFunc] of an approved create, which gives the cluster its first DKEK,
// or of an approved reshare. req.Plan is the dealing plan. The ceremony has four phases:
//
//  1. Each dealer splits a secret into sub-shares, and commits its dealing: the public record of that
//     split. The sub-shares themselves stay in its memory.
//  2. Each holder collects its sub-shares, stores them as its share, and acknowledges that. When all
//     holders have done so, the sharing is staged.
//  3. Each holder that has a device for it proves a quorum of the new shares, and commits a report.
//  4. The leader closes the ceremony.
func (r *runner) stepCreateOrReshare(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest,
) error {
	self := r.node.ID()
	sharing, ok := view.Sharing(req.Plan.Epoch, req.Plan.Attempt)
	if !ok {
		return &approval.AbortError{Detail: "its sharing is forgotten"}
	}
	if err := r.checkDeviceBeforeDeal(ctx, view, row); err != nil {
		return err
	}

	// Phase 1: deal.
	if req.Plan.DealerIndex(self) >= 0 {
		// The DKEK may be dealt from share files, parts of it that people store outside the cluster. An
		// operator must then first supply those files to the dealer.
		if r.needsShareFiles(req, sharing) {
			r.setActivity("waiting for share files: " + hints.For(cause.ShareFilesAwaited))
			return nil
		}
		if err := r.dealToHolders(ctx, view, sharing); err != nil {
			return err
		}
	}

	// Phase 2: collect.
	if req.Plan.HolderIndex(self) >= 0 && !slices.Contains(sharing.Acked, self) {
		if !sharing.Dealt() {
			r.setActivity("waiting for the nodes that generate the shares")
			return nil
		}
		return r.collectAndAckShare(ctx, view, sharing)
	}
	if sharing.Status != fsm.SharingStaged {
		r.setActivity("waiting for the holders to store their new shares")
		return nil
	}
	r.manager.wipeSubShares(r.id) // every holder has its share

	// Phase 3: prove.
	if r.hasReported(row) {
		r.wipeSecrets() // do not retain them while waiting for the others, which may take until the expiry
	} else if quorum := assignedProofQuorum(req.Plan, self); quorum != nil && hasProofDevice(req, self) {
		return r.proveQuorum(ctx, view, row, req, quorum)
	}
	if !allProversReported(row, req) {
		r.setActivity("waiting for the other devices to test the new shares")
		return nil
	}

	// Phase 4: close.
	if !r.node.IsLeader() {
		r.setActivity("waiting for the leader to close the ceremony")
		return nil
	}
	// If some holder could not prove its quorum, the new sharing stays staged until a drill proves it.
	if names := r.manager.holdersWithoutProofDevice(view, req); len(names) > 0 {
		return r.closeCeremony(ctx, fsm.OutcomeUnproven, "no scratch device at "+strings.Join(names, ", ")+
			": the previous shares remain in use until a drill on each of these nodes verifies the new ones")
	}
	// Success makes the new sharing the current one. A holder may have failed since it stored its share,
	// so the ceremony stays open until enough holders confirm that they can still read theirs.
	return r.succeedIfHoldersAvailable(ctx, view, sharing, "" /* detail */)
}

// checkDeviceBeforeDeal checks, in a create, that the DKEK can be loaded into this recipient's
// device. It does nothing in a reshare, or once the check has passed.
//
// Checking this early keeps secrets from being sent in vain. A dealer whose device fails the check does
// not deal, and no holder requests a sub-share until all dealers have dealt.
func (r *runner) checkDeviceBeforeDeal(ctx context.Context, view *fsm.View, row *fsm.Ceremony) error {
	loadsOwnDevice := row.Kind == fsm.CeremonyCreate && slices.Contains(row.Recipients, r.node.ID())
	if !loadsOwnDevice || r.ownDevice.checkedBeforeDeal || r.hasReported(row) {
		return nil
	}
	// So far, only the replicated state claims that the ceremony is approved, and a malicious leader could
	// forge that. Verify the operators' signatures before acting on the request.
	verified, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err != nil {
		return err
	}
	if err := r.checkMayProvision(ctx, verified.Request); err != nil {
		return err
	}
	r.ownDevice.checkedBeforeDeal = true
	return nil
}

// allProversReported reports whether every holder of the new sharing has committed a report, apart
// from those that have no device in which to prove it.
func allProversReported(row *fsm.Ceremony, req *fsm.CeremonyRequest) bool {
	for _, holder := range req.Plan.Holders {
		reportMissing := assignedProofQuorum(req.Plan, holder.Node) != nil && !HasReportFrom(row.Reports, holder.Node)
		// hasProofDevice comes last because it verifies signatures, which is slow.
		if reportMissing && hasProofDevice(req, holder.Node) {
			return false
		}
	}
	return true
}

// hasProofDevice reports whether the node is a recipient whose entry in req names a device. In a
// reshare, a holder without a scratch device names none.
func hasProofDevice(req *fsm.CeremonyRequest, id dkek.NodeID) bool {
	entry, err := req.Recipient(id)
	return err == nil && entry.DeviceKind != fsm.NoDevice
}

// holdersWithoutProofDevice returns the sorted names of the new holders that have no device in
// which to prove the sharing.
func (m *Manager) holdersWithoutProofDevice(view *fsm.View, req *fsm.CeremonyRequest) (names []string) {
	for _, holder := range req.Plan.Holders {
		if !hasProofDevice(req, holder.Node) {
			names = append(names, m.memberNameOrID(view, holder.Node))
		}
	}
	slices.Sort(names)
	return names
}

// assignedProofQuorum returns the quorum of new shares that a holder must prove, or nil if id is
// not a holder. Every holder is assigned one, because it erases its old share only after it has
// obtained the check value itself.
//
// Take holders A to E and a threshold of 3. The shares are points on a polynomial, which is determined by
// the DKEK and any two shares. If a quorum yields the right DKEK, and two of its shares lie on that
// polynomial, then so does the third. The quorums ABC, ABD and ABE thus show that the shares of C, D and
// E all lie on the polynomial through A and B. That proves the sharing. [dkek.ProofQuorums] returns this
// list of quorums.
//
// One prover for each quorum is not enough, because it could be a dealer that dealt a wrong share and
// then lies in its report. The quorums are therefore assigned to the holders round-robin, which normally
// gives each quorum at least two provers.
//
// In the example, however, round-robin is one prover short: only C would prove ABE. So D, which would be
// the second prover of ABC, proves the extra quorum ACE instead:
//
//	holder:  A    B    C    D    E
//	quorum:  ABC  ABD  ABE  ACE  ABD
//
// ABC and ABE now have one prover each, but ACE makes up for a lie about either of them:
//
//   - If C lies about ABE, then ABC still shows that C's share is right, and ACE then shows that E's is.
//   - If A lies about ABC, then ABE still shows that E's share is right, and ACE then shows that C's is.
func assignedProofQuorum(plan *dkek.Plan, id dkek.NodeID) []dkek.NodeID {
	quorums := dkek.ProofQuorums(plan)
	index := plan.HolderIndex(id)
	if index < 0 {
		return nil
	}
	holderCount, threshold := len(plan.Holders), plan.Threshold
	// Two provers for each quorum would take 2*len(quorums) holders.
	oneProverShort := holderCount == 2*len(quorums)-1
	if oneProverShort && index == len(quorums) { // the second prover of the first quorum: D
		// All quorums begin with the same threshold-1 holders (AB), and differ only in their last holder.
		commonExceptLast := slices.Clone(quorums[0][:threshold-2]) // A
		lastOfFirstQuorum := plan.Holders[threshold-1].Node        // C
		lastOfLastQuorum := plan.Holders[holderCount-1].Node       // E
		return append(commonExceptLast, lastOfFirstQuorum, lastOfLastQuorum)
	}
	return quorums[index%len(quorums)]
}

// HasReportFrom reports whether reports contains one by the given node. It does not verify signatures.
func HasReportFrom(reports []fsm.Signed, id dkek.NodeID) bool {
	return slices.ContainsFunc(reports, func(signed fsm.Signed) bool {
		var report fsm.ReportStatement
		return signed.DecodeUnverified(&report) == nil && report.Node == id
	})
}
