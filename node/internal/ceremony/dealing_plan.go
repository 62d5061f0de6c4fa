package ceremony

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// This file builds the dealing plan of a new sharing: it selects the holders, the threshold, the epoch and
// the dealers.
//
// In a reshare, the dealers are holders of an existing sharing, the source, and deal from their shares of it.
// A dealer that deals a wrong value causes the new shares to yield a wrong check value. That does not reveal
// which dealer was at fault, so the whole set of dealers becomes suspect.

// resolveHoldersAndThreshold returns the holders and the threshold of a new sharing, with the
// defaults that [Options] describes. The holders are sorted by node ID, as a dealing plan requires.
func resolveHoldersAndThreshold(view *fsm.View, options Options) ([]dkek.Holder, int, error) {
	var holders []dkek.Holder
	for member := range view.Members() {
		// By default every member is a holder, except for options.Replaces, which the new sharing drops.
		includedByDefault := len(options.Holders) == 0 && member.ID != options.Replaces
		if includedByDefault || slices.Contains(options.Holders, member.ID) {
			holders = append(holders, member.Holder())
		}
	}
	if len(options.Holders) > 0 && len(holders) != len(options.Holders) {
		return nil, 0, &fsm.Error{
			Code:    fsm.NotFound,
			Message: "each share holder must be a cluster member and must be listed only once",
		}
	}
	if len(holders) > dkek.MaxHolders {
		return nil, 0, &fsm.Error{
			Code:    fsm.TooMany,
			Message: fmt.Sprintf("too many share holders (%d): specify at most %d", len(holders), dkek.MaxHolders),
		}
	}

	if omitted := omittedMembers(view, holders, options.Node); len(options.Holders) == 0 && len(omitted) > 0 {
		return nil, 0, &api.Error{
			Code: api.CodeBadRequest,
			Message: "the holders cannot default to all members, because the current DKEK shares were dealt without " +
				strings.Join(omitted, ", "),
			Hint: hints.For(cause.HoldersAmbiguous, omitted[0]),
		}
	}

	if options.Threshold != 0 { // requested, so it may be lower than the current one
		return holders, options.Threshold, nil
	}
	threshold, err := defaultThreshold(view, len(holders))
	return holders, threshold, err
}

// omittedMembers returns the names of those candidates that were already members when the current sharing was
// requested, and received no share. That was the operators' choice, which no default may undo. target, the node that a
// provision names, is exempt.
func omittedMembers(view *fsm.View, candidates []dkek.Holder, target dkek.NodeID) (names []string) {
	current, hasDKEK := view.ProvenSharing()
	if !hasDKEK {
		return nil
	}
	requested := current.Proven // a log index, and the best estimate if the ceremony has been pruned
	if row, ok := view.Ceremony(current.Ceremony); ok {
		requested = row.Opened
	}
	for _, h := range candidates {
		member, _ := view.Member(h.Node)
		if member.Added < requested && current.Plan.HolderIndex(h.Node) < 0 && h.Node != target {
			names = append(names, member.Name)
		}
	}
	return names
}

// defaultThreshold returns the threshold of a new sharing with n holders. It fails if a raised threshold would leave
// the fewer holders no share to spare, because only the operators can weigh secrecy against the loss of a node.
func defaultThreshold(view *fsm.View, n int) (int, error) {
	cluster, _ := view.Cluster()
	least := cluster.Policy.LeastThreshold(n)
	current, hasDKEK := view.ProvenSharing()
	if !hasDKEK {
		return least, nil
	}
	holders := len(current.Plan.Holders)
	threshold := safety.DefaultThreshold(cluster.Policy, current.Plan.Threshold, holders, n)
	if threshold > least && n < holders && threshold >= n {
		return 0, local.BadRequest("the threshold is %d DKEK shares, but only %d holders would remain, with none to "+
			"spare: specify a threshold from %d to %d", threshold, n, least, n)
	}
	return threshold, nil
}

// newDealingPlan returns a dealing plan with the holders, threshold, epoch and attempt of a new
// sharing. The caller sets the other fields.
//
// A node stores at most one share for each epoch, so the plan normally starts a new epoch. It reuses the
// latest epoch, with the next attempt number, only if no holder will retain a share of that epoch.
func newDealingPlan(view *fsm.View, options Options) (*dkek.Plan, error) {
	cluster, _ := view.Cluster() // has the highest epoch and attempt so far
	holders, threshold, err := resolveHoldersAndThreshold(view, options)
	if err != nil {
		return nil, err
	}
	plan := &dkek.Plan{
		Cluster:   cluster.ID,
		Epoch:     cluster.Epoch + 1,
		Attempt:   1,
		Threshold: threshold,
		Holders:   holders,
	}
	if canReuseLatestEpoch(view) {
		plan.Epoch, plan.Attempt = cluster.Epoch, cluster.Attempt+1
	}
	return plan, nil
}

// canReuseLatestEpoch reports whether it is certain that no holder will retain a share of the latest epoch.
//
// A holder erases its share when the sharing is dropped (abandoned before it became current), unless the
// holder has tested the sharing in a device and signed a report of the result. Those tests begin only
// when all holders have acknowledged their shares. So the epoch can be reused if each of its attempts was
// dropped with an acknowledgement still missing.
func canReuseLatestEpoch(view *fsm.View) bool {
	cluster, _ := view.Cluster()
	lastAttemptKnown := false
	for sharing := range view.Sharings() {
		if sharing.Plan.Epoch != cluster.Epoch {
			continue
		}
		allAcknowledged := len(sharing.Acked) == len(sharing.Plan.Holders)
		if sharing.Status != fsm.SharingDropped || allAcknowledged {
			return false
		}
		if sharing.Plan.Attempt == cluster.Attempt {
			lastAttemptKnown = true
		}
	}
	// If view no longer contains the last attempt, it is unknown whether shares of that attempt remain.
	return lastAttemptKnown
}

// planGeneratedDKEK returns the dealing plan for a new DKEK, to which every holder contributes a
// random secret.
func planGeneratedDKEK(view *fsm.View, options Options) (*dkek.Plan, error) {
	plan, err := newDealingPlan(view, options)
	if err != nil {
		return nil, err
	}
	plan.Dealers = plan.Holders
	plan.Origin = dkek.Dealt // generated jointly, so that no holder knows the DKEK
	if plan.Threshold == 1 {
		plan.Origin = dkek.Single // each holder alone has the whole DKEK
	}
	return plan, nil
}

// planNextSharing returns the dealing plan of a sharing that replaces source and has the same DKEK.
// origin records how the DKEK was created. The caller sets the dealers.
func planNextSharing(view *fsm.View, source *fsm.SharingRow, origin dkek.Origin, options Options) (*dkek.Plan, error) {
	plan, err := newDealingPlan(view, options)
	if err != nil {
		return nil, err
	}
	plan.Previous = source.Hash
	plan.KCV = source.KCV
	plan.Former = source.Plan.Former // the DKEK that this one replaced in a rekey, if any
	plan.Origin = origin
	if plan.Threshold == 1 {
		plan.Origin = dkek.Single // each holder alone has the whole DKEK
	}
	return plan, nil
}

// suspectDealersRemark is appended to the purpose of a ceremony request to warn its approvers.
var suspectDealersRemark = marker.Remark("these dealers gave a wrong check value before, and no others are in reach")

// selectDealers chooses the dealers of a reshare or escrow: as many of the available holders as the
// threshold of source. They are identified by their current node keys, which may differ from those in
// source.
//
// It avoids a combination of dealers whose reshare has produced a wrong check value before. If every
// combination has, it chooses the one that failed least often, and appends a warning to req.Purpose.
// It does not give up, because a single member may have reported the wrong value falsely.
func selectDealers(
	view *fsm.View, req *fsm.CeremonyRequest, source *fsm.SharingRow, available []dkek.Holder,
) ([]dkek.Holder, error) {
	threshold := source.Plan.Threshold
	var candidates []dkek.Holder
	for _, holder := range available {
		if member, ok := view.Member(holder.Node); ok {
			candidates = append(candidates, member.Holder())
		}
	}
	if len(candidates) < threshold {
		return nil, local.TooFewSharesError(len(candidates), threshold)
	}

	suspectSets := suspectDealerSets(view, source)
	var best []dkek.Holder
	fewestFailures := 0
	visitCombinations(candidates, threshold, func(dealers []dkek.Holder) bool {
		failures := 0
		for _, suspects := range suspectSets {
			if slices.EqualFunc(suspects, dealers, sameNode) {
				failures++
			}
		}
		if best == nil || failures < fewestFailures {
			best, fewestFailures = slices.Clone(dealers), failures
		}
		return fewestFailures == 0 // stop at the first combination that has never failed
	})
	if fewestFailures > 0 {
		req.Purpose = text.Truncate(req.Purpose, fsm.MaxShortTextLen-len(suspectDealersRemark)) + suspectDealersRemark
	}
	return best, nil
}

// suspectDealerSets returns the dealers of each reshare of source that failed with a wrong check
// value. A set of dealers appears once for each such failure.
func suspectDealerSets(view *fsm.View, source *fsm.SharingRow) (sets [][]dkek.Holder) {
	for row := range view.CeremoniesExceptKeyUses() {
		if row.Kind != fsm.CeremonyReshare || row.Outcome != fsm.OutcomeFailed || !causes.IsWrongKCV(row.Detail) {
			continue
		}
		// Any member can open a reshare and close it with a false claim of a wrong value. So a
		// failure counts only if the reshare was approved and shares were released.
		if row.Approved == 0 || len(row.Releases) == 0 { // Approved is a log index, or 0 before the approval
			continue
		}
		req, err := fsm.ParseCeremonyRequest(row.Open) // Open is the encoded request
		if err != nil || req.Plan == nil || req.Source != source.Ref() {
			continue
		}
		// Two variants of a reshare do not use the dealers' shares of source. One deals from files that
		// people store outside the cluster. The other is a rekey, which deals from random secrets.
		if len(req.Files) > 0 || req.Plan.IsRekey() {
			continue
		}
		sets = append(sets, req.Plan.Dealers)
	}
	return sets
}

func sameNode(a, b dkek.Holder) bool { return a.Node == b.Node }

// visitCombinations calls visit with each subset of holders that has the given size, in
// lexicographic order of position, until visit returns true. It reports whether that happened. The
// slice that is passed to visit is reused between calls.
func visitCombinations(holders []dkek.Holder, size int, visit func([]dkek.Holder) bool) bool {
	// extend visits the subsets that consist of chosen and elements of holders[next:].
	var extend func(chosen []dkek.Holder, next int) bool
	extend = func(chosen []dkek.Holder, next int) bool {
		if len(chosen) == size {
			return visit(chosen)
		}
		missing := size - len(chosen)
		for i := next; i <= len(holders)-missing; i++ {
			if extend(append(chosen, holders[i]), i+1) {
				return true
			}
		}
		return false
	}
	return extend(make([]dkek.Holder, 0, size), 0)
}
