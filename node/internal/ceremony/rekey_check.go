package ceremony

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// A rekey replaces the DKEK in five steps:
//
//  1. The holders deal shares of a new DKEK.
//  2. Every key is rewrapped under the new DKEK.
//  3. Each device is reprovisioned ("refilled") with the new DKEK. Hardware is erased for this.
//  4. The leader deletes the blobs that are wrapped under the former DKEK.
//  5. The former DKEK is retired: the holders erase their shares of it.
//
// Step 1 cannot be undone, and no key can be created from then until step 3 is under way. This file
// therefore looks for obstacles in advance. It queries the members about their shares and devices. For
// each kind of hardware device, it also has one member run a trial, which rehearses a rewrap in that
// member's scratch device. No trial is needed if all members with that kind have "scratch: memory", because each
// then tests the rewrapped keys before its device is erased. See [memoryTestSince].
//
// Many checks use [safety.Facts], a summary of the shares, devices and keys that m.survey builds from the
// replicated state and the members' status reports. Its methods return messages for operators.

// MethodRekeyCheck is the peer call that queries what would prevent a member's device from being
// provisioned with a new DKEK. It can instead request a trial.
const MethodRekeyCheck = "rekey.check"

// rekeyCheckRequest is the request of [MethodRekeyCheck].
type rekeyCheckRequest struct {
	// RunTrial makes the member rehearse a rewrap in its scratch device, instead of checking its
	// own device.
	RunTrial bool `cbor:"1,keyasint,omitempty"`
}

// rekeyCheckResponse is the response of [MethodRekeyCheck].
type rekeyCheckResponse struct {
	// Obstacle explains why the check or the trial failed. It is empty on success.
	Obstacle string `cbor:"1,keyasint,omitempty"`
	// ScratchKind is the kind of the member's configured scratch device. If the member has no usable
	// one, it is empty, [fsm.NoDevice], or the kind of [hostDeviceInfo]. It is not set after a trial.
	ScratchKind string `cbor:"2,keyasint,omitempty"`
	// UntestedTypes lists the key types that a trial skipped because the scratch device does not
	// support them.
	UntestedTypes []hsm.KeyType `cbor:"3,keyasint,omitempty"`
	// SplitMembers is the result of [local.Node.UnresolvedSplitMembers]. It is not set after a trial, or for a caller
	// that does not support [splitMembersSince].
	SplitMembers []dkek.NodeID `cbor:"4,keyasint,omitempty"`
}

// splitMembersSince is the command version that a member must support to decode rekeyCheckResponse.SplitMembers.
const splitMembersSince = 15

// memoryTestSince is the command version from which every member with "scratch: memory" tests the rewrapped keys before
// its device is erased. Release 0.8.0 reports the same ScratchKind, but has no such test.
const memoryTestSince = 15

// RekeyCheck is the result of [Manager.CheckRekey]. Its strings are messages for operators. It is
// converted to the public type node.RekeyCheck, so the two must have the same fields.
type RekeyCheck struct {
	// Obstacles lists the problems that block the rekey, with advice on what to do.
	Obstacles []string
	// Writer and Checker are the members that would rewrap the keys and verify the result. They are
	// zero if no rewrap lies ahead, if they cannot be selected, or if the command version is too low for
	// a rekey. A single-member cluster has no Checker.
	Writer, Checker dkek.NodeID
	// Outages is the subset of Obstacles that operators can override by accepting that some keys
	// are temporarily unavailable.
	Outages []string
	// MissingShares is the subset of Obstacles that name a holder without a readable share.
	MissingShares []string
	// Warnings lists problems that do not block the next step, but that will block a later one or
	// make the rekey risky.
	Warnings []string
}

// addOutageObstacles adds an obstacle for each outage that step 3 would cause by erasing the last device
// that serves a key. It adds none if the operators have accepted outages and the cluster allows that.
//
// Embedded nodes that use their host program's Raft log never allow it. Step 3 needs that log, and the
// host program may need one of the unavailable keys to run it.
func (c *RekeyCheck) addOutageObstacles(facts safety.Facts, acceptOutage bool) {
	if acceptOutage && facts.OutageAcceptable() {
		return
	}
	outages := facts.RefillOutages()
	c.Obstacles = append(c.Obstacles, outages...)
	if facts.OutageAcceptable() {
		c.Outages = outages
	}
}

// CheckRekey reports what would block a new rekey, or the next step of one that is in progress.
// writer and checker select the members that would rewrap the keys and verify the result; a zero ID is
// selected automatically. The check may erase scratch devices, but does not modify the members' own devices.
//
// Step 5 is not checked. If only that step is left, CheckRekey checks a new rekey instead, and reports
// the unfinished one as an obstacle.
func (m *Manager) CheckRekey(ctx context.Context, writer, checker dkek.NodeID) (check RekeyCheck, err error) {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return check, err
	}
	// If a reshare completes during the check, holders erase the shares that view refers to, which
	// would appear as an obstacle. The check is then repeated with a newer view.
	err = m.retryIfSuperseded(ctx, view, func(view *fsm.View) (passed bool) {
		check = m.checkNextRekeyStep(ctx, view, writer, checker)
		return len(check.Obstacles) == 0
	})
	return check, cmp.Or(err, ctx.Err())
}

// checkNextRekeyStep performs the check of [Manager.CheckRekey] on one view.
func (m *Manager) checkNextRekeyStep(
	ctx context.Context, view *fsm.View, writer, checker dkek.NodeID,
) (check RekeyCheck) {
	m.survey.Refresh(ctx, view)

	const acceptOutage = false
	_, inProgress := view.FormerSharing()
	switch {
	case !inProgress:
		// Step 1 is next.
		check = m.checkRekeyStart(ctx, view, acceptOutage)
	case view.MayDropFormer() && view.RekeyCounts().FormerBlobs == 0:
		// No device has the former DKEK and no blob is wrapped under it, so only step 5 is left.
		// checkRekeyStart reports that as an obstacle to the next rekey.
		return m.checkRekeyStart(ctx, view, acceptOutage)
	case !view.RewrapDue():
		// Step 3 or 4 is next.
		return m.checkRekeyReprovision(ctx, view)
	default:
		// Step 2 is next. Problems with later steps are only warnings, so that they do not delay it.
		facts := m.survey.FactsWithKeyNames(view)
		check.Warnings = append(facts.RekeyBlockers(), facts.RefillOutages()...)
		if err := m.checkRewrapShares(ctx, view); err != nil {
			check.Obstacles = []string{api.Plain(hints.Explain(err))}
		}
	}

	// The rewrap still lies ahead, so it needs a writer and a checker.
	hosts, err := m.selectRewrapHosts(view, writer, checker) // the writer, then the checker
	if err != nil {
		check.Obstacles = append(check.Obstacles, api.Plain(hints.Explain(err)))
	}
	if len(hosts) > 0 {
		check.Writer = hosts[0]
	}
	if len(hosts) > 1 {
		check.Checker = hosts[1]
	}
	return check
}

// checkRekeyReprovision checks steps 3 and 4. It reports what prevents the devices that still have
// the former DKEK from receiving the new one. Step 4 waits until no such device is left.
func (m *Manager) checkRekeyReprovision(ctx context.Context, view *fsm.View) (check RekeyCheck) {
	current, _ := view.ProvenSharing()
	if err := m.checkSharesAvailable(ctx, current); err != nil {
		return RekeyCheck{Obstacles: []string{api.Plain(hints.Explain(err))}}
	}

	facts := m.survey.FactsWithKeyNames(view)
	remaining := facts.PendingRefills() // the devices that have yet to be reprovisioned, and their problems
	check.Obstacles = slices.Concat(remaining.Unavailable, remaining.Failures)
	const acceptOutage = false
	check.addOutageObstacles(facts, acceptOutage)
	if facts.EscrowDue() && !view.MayDropFormer() {
		// People outside the cluster hold files with shares of the former DKEK, but none of the new one.
		// The rekey will stop until a new escrow has created such files.
		check.Warnings = []string{safety.EscrowDueWarning}
	}
	// Warn of hardware that already fails to load keys, and of devices that are recorded as lost.
	check.Warnings = slices.Concat(check.Warnings, remaining.DescribeFailing(), facts.LostRefillWarnings())

	// Have each member with a working device that awaits step 3 check that device.
	for _, pending := range slices.Concat(remaining.Software, remaining.Hardware) {
		member, _ := view.Member(pending.Node)
		callCtx, cancel := context.WithTimeout(ctx, PeerCallTimeout)
		obstacle := m.queryRekeyCheck(callCtx, member, rekeyCheckRequest{}).Obstacle
		cancel()
		if obstacle != "" && !slices.Contains(check.Obstacles, obstacle) {
			check.Obstacles = append(check.Obstacles, member.Name+": "+obstacle)
		}
	}
	return check
}

// checkRekeyStart checks whether a new rekey can start now. acceptOutage specifies whether the
// operators accept that keys are temporarily unavailable in step 3.
func (m *Manager) checkRekeyStart(ctx context.Context, view *fsm.View, acceptOutage bool) RekeyCheck {
	var check RekeyCheck
	check.Obstacles, check.MissingShares, check.Warnings = m.findRekeyObstacles(ctx, view)
	if _, inProgress := view.FormerSharing(); !inProgress {
		factsAfterDeal := m.survey.FactsWithKeyNames(view).AfterRekeyDeal() // as if step 1 had completed
		check.addOutageObstacles(factsAfterDeal, acceptOutage)
		check.Warnings = append(check.Warnings, factsAfterDeal.RekeyBlockers()...)
		return check
	}

	// A rekey is in progress, so the obstacles advise finishing it first. If too many shares are lost for
	// that, report the loss instead.
	facts := m.survey.Facts(view)
	if loss := facts.DescribeShareLoss(); loss != "" {
		check.Obstacles = []string{loss + ": " + facts.RecoveryAdvice()}
	}
	return check
}

// findRekeyObstacles returns the problems that would prevent a new rekey from completing.
// missingShares repeats those obstacles that name a holder without a readable share. The warnings
// name key types whose rewrap could not be rehearsed.
func (m *Manager) findRekeyObstacles(
	ctx context.Context, view *fsm.View,
) (obstacles, missingShares, warnings []string) {
	for _, err := range view.RekeyObstacles() {
		obstacles = append(obstacles, api.Plain(hints.Explain(err)))
	}
	current, ok := view.ProvenSharing()
	if !ok || current.Plan.Former.RetainsShares() {
		// There is no DKEK, or the previous rekey has yet to retire its former DKEK. RekeyObstacles has
		// reported that already, and further checks are pointless.
		return obstacles, nil, nil
	}

	// Every current holder takes part in dealing the new DKEK.
	available := m.queryAvailableHolders(ctx, current)
	remedy := hints.For(cause.HolderUnavailable)
	if len(available) < current.Plan.Threshold {
		remedy = m.shareShortageAdvice(ctx)
	}
	for _, name := range m.holderNamesExcept(view, current, available) {
		missingShares = append(missingShares,
			fmt.Sprintf("holder %s does not respond or cannot read its DKEK share: %s", name, remedy))
	}
	obstacles = append(obstacles, missingShares...)

	deviceObstacles, membersByScratchKind := m.queryDevicesForRekey(ctx, view)
	obstacles = append(obstacles, deviceObstacles...)

	// Before responding, each member has tried to update its device's record in the replicated state.
	// Read the state again, so that the kinds of device are up to date.
	if latest, err := m.node.LatestView(ctx); err == nil {
		view = latest
	}
	for _, kind := range hardwareDeviceKinds(view) {
		candidates := membersByScratchKind[kind]
		if len(candidates) == 0 {
			if names := namesWithDeviceKind(view, kind, membersByScratchKind[hostDeviceInfo.Kind]); names != nil {
				obstacles = append(obstacles, fmt.Sprintf("no member has a scratch device of the kind %s "+
					"in which to test rewrapping keys: plug in the spare, or set scratch: memory on %s and restart",
					kind, strings.Join(names, ", ")))
			} else if view.CommandVersion() < memoryTestSince {
				obstacles = append(obstacles, fmt.Sprintf("no member has a scratch device of the kind %s, and a rekey "+
					"with scratch: memory requires command version %d: %s",
					kind, memoryTestSince, hints.For(cause.ScratchNeedsUpgrade)))
			}
			continue
		}
		// A trial is slow and wears the device, so it runs only if no obstacle has been found so far.
		if len(obstacles) == 0 {
			trialObstacles, trialWarnings := m.requestRewrapTrial(ctx, candidates[0])
			obstacles = append(obstacles, trialObstacles...)
			warnings = append(warnings, trialWarnings...)
		}
	}
	return obstacles, missingShares, warnings
}

// queryDevicesForRekey queries whether each member's device can be reprovisioned. It returns the
// obstacles that they report, including split members, and the members grouped by the kind of their scratch device.
func (m *Manager) queryDevicesForRekey(
	ctx context.Context, view *fsm.View,
) (obstacles []string, membersByScratchKind map[string][]*fsm.Member) {
	query := func(ctx context.Context, member *fsm.Member) rekeyCheckResponse {
		return m.queryRekeyCheck(ctx, member, rekeyCheckRequest{})
	}
	membersByScratchKind = map[string][]*fsm.Member{}
	var split []dkek.NodeID
	for _, response := range local.QueryMembers(ctx, m.node, view, PeerCallTimeout, query) {
		split = append(split, response.Result.SplitMembers...)
		if response.Result.Obstacle != "" {
			obstacles = append(obstacles, response.Member.Name+": "+response.Result.Obstacle)
		}
		kind := response.Result.ScratchKind
		membersByScratchKind[kind] = append(membersByScratchKind[kind], response.Member)
	}
	return append(obstacles, splitMemberObstacles(view, split)...), membersByScratchKind
}

// splitMemberObstacles returns an obstacle for each of the given members that may still have keys which the cluster
// does not, because a rekey would prevent their import. There is none if the current DKEK is recorded as stolen.
func splitMemberObstacles(view *fsm.View, split []dkek.NodeID) (obstacles []string) {
	for d := range view.FormerDevices() {
		if d.Lost != "" && !d.Exposure(view).Replaced {
			return nil
		}
	}
	current, _ := view.ProvenSharing()
	for _, id := range split {
		if !local.MayHoldUnsavedKeys(view, id) { // the member that reported it may be lagging
			continue
		}
		name := local.MemberName(view, id)
		if removed, ok := view.Removed(id); ok {
			name = removed.Name
		}
		obstacles = append(obstacles, fmt.Sprintf(
			"%s has diverged or was fenced, and may have keys that cannot be imported after a rekey: %s. %s",
			name, hints.For(cause.NodeDiverged, name), hints.For(cause.DKEKMayBeStolen, current.KCV.String())))
	}
	return slices.Compact(slices.Sorted(slices.Values(obstacles)))
}

// hardwareDeviceKinds returns the distinct kinds of the members' hardware devices, in sorted order.
func hardwareDeviceKinds(view *fsm.View) []string {
	kinds := map[string]bool{}
	for member := range view.Members() {
		if hasHardwareDevice(member) {
			kinds[member.Device.Kind] = true
		}
	}
	return slices.Sorted(maps.Keys(kinds))
}

// namesWithDeviceKind returns the names of the members whose devices are of the given kind, except those in excluded.
func namesWithDeviceKind(view *fsm.View, kind string, excluded []*fsm.Member) (names []string) {
	for _, member := range local.SortedMembers(view) {
		isExcluded := slices.ContainsFunc(excluded, func(other *fsm.Member) bool { return other.ID == member.ID })
		if member.Device != nil && member.Device.Kind == kind && !isExcluded {
			names = append(names, member.Name)
		}
	}
	return names
}

func hasHardwareDevice(member *fsm.Member) bool {
	return member.Device != nil && !devicekind.Named(member.Device.Kind).Software
}

// queryRekeyCheck calls [MethodRekeyCheck] on a member, which may be this node. A failed call is
// reported as an obstacle if it requested a trial, or if the member has a hardware device.
func (m *Manager) queryRekeyCheck(
	ctx context.Context, member *fsm.Member, request rekeyCheckRequest,
) (response rekeyCheckResponse) {
	var err error
	if member.ID == m.node.ID() {
		response, err = m.handleRekeyCheck(ctx, member, request)
	} else {
		err = m.node.CallMember(ctx, member.ID, MethodRekeyCheck, request, &response)
	}
	if err != nil && (request.RunTrial || hasHardwareDevice(member)) {
		response.Obstacle = "cannot query the node about its device: " + api.Plain(hints.Explain(err))
	}
	// The text may come from another member, so sanitise it before operators see it.
	response.Obstacle = api.OneLine(text.Truncate(response.Obstacle, fsm.MaxReasonLen))
	return response
}

// handleRekeyCheck serves [MethodRekeyCheck]. It reports a failed check or trial in the response, and
// returns an error only if ctx is done.
func (m *Manager) handleRekeyCheck(
	ctx context.Context, from *fsm.Member, request rekeyCheckRequest,
) (rekeyCheckResponse, error) {
	// Just after a restore, the replicated state may still list a previous device for this node.
	// If the update fails, it is retried in the background.
	_ = m.device.ReportIfChanged(ctx)

	var response rekeyCheckResponse
	var checkErr error
	if request.RunTrial {
		response.UntestedTypes, checkErr = m.scratch.runRewrapTrial(ctx, m.node.View())
	} else {
		var listErr error
		response.SplitMembers, listErr = m.node.UnresolvedSplitMembers(m.node.View())
		checkErr = m.device.CheckCanReprovision(ctx)
		checkErr = cmp.Or(checkErr, listErr)
		response.ScratchKind = m.scratch.configuredTokenKind(ctx)
	}
	response.Obstacle = describeRekeyObstacle(checkErr)
	if from.ReadsTo < splitMembersSince {
		response.moveSplitMembersToObstacle(m.node.View())
	}
	return response, ctx.Err()
}

// moveSplitMembersToObstacle adapts r to release 0.8.0, which would discard a response with SplitMembers. Split members
// block only the start of a rekey, so they are dropped while one is in progress.
func (r *rekeyCheckResponse) moveSplitMembersToObstacle(view *fsm.View) {
	if _, inProgress := view.FormerSharing(); !inProgress && r.Obstacle == "" {
		r.Obstacle = strings.Join(splitMemberObstacles(view, r.SplitMembers), "; ")
	}
	r.SplitMembers = nil
}

// describeRekeyObstacle converts the error of a device check or trial into a message for operators. err may
// wrap several of the errors below. The result is "" if err is nil.
func describeRekeyObstacle(err error) string {
	var obstacles []string
	if pinErr, ok := errors.AsType[*device.UnusablePINError](err); ok {
		obstacles = append(obstacles, fmt.Sprintf("its device cannot be initialised: %v: %s", pinErr, pinErr.Hint()))
	}
	if abortErr, ok := errors.AsType[*approval.AbortError](err); ok {
		obstacles = append(obstacles, abortErr.Detail)
	}
	// An OnlyCopiesError means that erasing the device would destroy the only copies of some objects. It
	// wraps an AbortError, whose detail above names the first object. Others names the rest.
	if copiesErr, ok := errors.AsType[*device.OnlyCopiesError](err); ok && copiesErr.Others != "" {
		obstacles = append(obstacles, "the same applies to "+copiesErr.Others)
	}
	if err != nil && obstacles == nil {
		obstacles = append(obstacles, api.Plain(hints.Explain(device.RedactPINPath(err))))
	}
	return strings.Join(obstacles, "; ")
}

// configuredTokenKind returns the kind of this node's configured scratch device (its token), for
// rekeyCheckResponse.ScratchKind. A device that is in use, for example by a drill, cannot be queried. It still
// counts as usable if its kind is known from an earlier query.
func (s *ScratchManager) configuredTokenKind(ctx context.Context) string {
	if s.inMemory && !s.ownDevice.ProbeIsSoftware(ctx) {
		return hostDeviceInfo.Kind
	}
	if s.openToken == nil {
		return "" // no scratch device is configured
	}
	info, err := s.identifyDevice(ctx)
	if kind := s.lastKind.Load(); kind != nil && errors.Is(err, errScratchBusy) {
		return *kind
	}
	return info.Kind // empty or fsm.NoDevice if the token could not be identified
}
