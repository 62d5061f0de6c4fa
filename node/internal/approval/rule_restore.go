package approval

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// If the cluster is restored from a backup that is older than a key's approval rule, the replicated
// state loses that rule. The members that have pinned the rule on their own disks (see [PinnedRules])
// still enforce it, and reinstate it: they propose it again with its original signatures. Until that has
// succeeded, the state machine would allow actions on the key that the rule forbids. This file detects
// that situation, so that callers can reinstate the rule or wait.

// MethodRuleMissing is the peer call that asks a member for the result of [PinnedRules.IsRuleMissing].
// Its request is a [RuleMissingRequest], and its response is a bool.
const MethodRuleMissing = "rule.lacks"

// RuleMissingRequest is the request of [MethodRuleMissing].
type RuleMissingRequest struct {
	// Name is the name of the key.
	Name string `cbor:"1,keyasint"`
	// AppliedIndex is the caller's applied log index. The member waits until it has applied that index too.
	AppliedIndex uint64 `cbor:"2,keyasint"`
	// MatchSuffix extends the query to all keys whose names end in Name. It is used if Name comes from
	// the label of an object in a device, which may have room for only the end of the name.
	MatchSuffix bool `cbor:"3,keyasint,omitempty"`
}

// missingFromView returns what is pinned for the named key, if view does not contain the newest pinned
// rule. It returns nil if view does, or if nothing is pinned for the key.
func (r *PinnedRules) missingFromView(view *fsm.View, name string) *pinnedRule {
	r.mu.RLock()
	pinned := r.byName[name]
	r.mu.RUnlock()
	if pinned == nil {
		return nil
	}
	newest := pinned.latest()
	for record := range view.Rules(name, newest.Number) { // the rules from that number onwards
		if *record.Ref() == *newest.Ref() {
			return nil
		}
	}
	return pinned
}

// IsRuleMissing reports whether the newest rule that this node has pinned for the named key requires
// approval, but is missing from view. In that case view cannot be used to authorise actions on the key.
func (r *PinnedRules) IsRuleMissing(view *fsm.View, name string) bool {
	return r.missingFromView(view, name).latest().RequiresApproval() // both methods accept a nil receiver
}

// predatesIncarnation reports whether rule was approved in an earlier incarnation than that of view, that
// is, before a recovery or restore. Only then can a restore explain why the rule is missing from an
// up-to-date view. Otherwise a leader may have forged the state, or a host program that supplies the
// node's Raft log may have rolled that log back.
func predatesIncarnation(view *fsm.View, rule *fsm.RuleRecord) bool {
	cluster, ok := view.Cluster()
	request, err := fsm.ParseCeremonyRequest(rule.Open) // the signed request that set the rule
	return ok && err == nil && request.Incarnation < cluster.Incarnation
}

// RuleNotRestoredError returns the error for an action on a key whose rule has yet to be reinstated
// after a restore. Its code, [api.CodeNoQuorum], tells callers to retry.
func RuleNotRestoredError(name string) error {
	return &api.Error{
		Code: api.CodeNoQuorum,
		Message: fmt.Sprintf(
			"the approval rule of key %s was missing from the restored backup and is not reinstated yet", name),
		Hint: "try again; " + hints.For(cause.MembersMayBeDown),
	}
}

// RestoreIfMissing ensures that the replicated state has the newest rule that this node has pinned for
// the named key, if any. Unlike [PinnedRules.IsRuleMissing], it also covers a rule that requires no approval.
//
// If a missing rule is from an earlier incarnation, RestoreIfMissing tries to reinstate it, and returns
// [RuleNotRestoredError] if it is still missing afterwards. Any other missing rule cannot be reinstated,
// and the error then has the code [fsm.NotAllowed].
//
// view must be up to date, since a stale view could lack a rule merely because it is stale.
func (r *PinnedRules) RestoreIfMissing(ctx context.Context, view *fsm.View, name string) error {
	pinned := r.missingFromView(view, name)
	if pinned == nil {
		return nil
	}
	if !predatesIncarnation(view, pinned.latest()) {
		return &fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf(
				"the approval rule of key %s is stored on this node but missing from the cluster state", name),
		}
	}

	if err := r.restoreToLog(ctx, pinned); err != nil {
		// Another member may have reinstated the rule first. So ignore err, catch up with the log, and let
		// the check below decide.
		_, _ = r.node.LatestView(ctx)
	}
	if r.missingFromView(r.node.View(), name) != nil {
		return RuleNotRestoredError(name)
	}
	return nil
}

// PeerReportsRuleMissing reports whether [PinnedRules.IsRuleMissing] is true for the named key on any
// other member that responds. Checking this node alone is not enough: if it was offline when the rule was
// set, it never pinned the rule. For matchSuffix, see [RuleMissingRequest.MatchSuffix].
func (r *PinnedRules) PeerReportsRuleMissing(ctx context.Context, view *fsm.View, name string, matchSuffix bool) bool {
	if cluster, ok := view.Cluster(); !ok || cluster.Incarnation == 1 {
		return false // there has been no recovery or restore
	}

	request := RuleMissingRequest{Name: name, AppliedIndex: view.Index(), MatchSuffix: matchSuffix}
	query := func(ctx context.Context, member *fsm.Member) bool {
		if member.ID == r.node.ID() {
			return false
		}
		var isMissing bool
		err := r.node.CallMember(ctx, member.ID, MethodRuleMissing, request, &isMissing)
		return err == nil && isMissing
	}
	responses := local.QueryMembers(ctx, r.node, view, ruleQueryTimeout, query)
	return slices.ContainsFunc(responses, func(response local.MemberResult[bool]) bool { return response.Result })
}

// handleRuleMissing serves [MethodRuleMissing].
func (r *PinnedRules) handleRuleMissing(ctx context.Context, _ *fsm.Member, request RuleMissingRequest) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, r.node.ScaleTimeout(ruleQueryTimeout))
	defer cancel()
	if err := r.node.WaitApplied(ctx, request.AppliedIndex); err != nil {
		return false, err
	}

	view := r.node.View()
	if !request.MatchSuffix {
		return r.IsRuleMissing(view, request.Name), nil
	}
	return slices.ContainsFunc(r.keysWithRules(view), func(name string) bool {
		return strings.HasSuffix(name, request.Name) && r.IsRuleMissing(view, name)
	}), nil
}

// cancelPendingDeletions cancels the scheduled deletions of a key's versions, if a restore has removed
// the key's rule and that rule requires approval. The restored state can contain deletions that the
// rule's approvers never agreed to. The versions return disabled, because one may have been deleted after a leak.
func (r *PinnedRules) cancelPendingDeletions(ctx context.Context, rule *fsm.RuleRecord) error {
	view := r.node.View()
	key, ok := view.Key(rule.Name)
	if !ok || !r.IsRuleMissing(view, rule.Name) || !predatesIncarnation(view, rule) {
		return nil
	}
	for version := range view.Versions(key.ID) {
		if version.State != fsm.Pending { // Pending means scheduled for deletion
			continue
		}
		if err := r.undeleteDisabled(ctx, key.Name, version.N); err != nil {
			return err
		}
	}
	return nil
}

// undeleteDisabled cancels the deletion of version n of the named key, and disables the version. Until the cluster is
// upgraded, that requires two commands, between which the version has its previous state.
func (r *PinnedRules) undeleteDisabled(ctx context.Context, name string, n uint64) error {
	isAtomic := r.node.View().CommandVersion() >= fsm.UndeleteDisabledSince
	_, err := r.node.ProposeAsSelf(ctx, &fsm.KeyUndelete{Name: name, Version: n, Disable: isAtomic})
	if err == nil && !isAtomic {
		_, err = r.node.ProposeAsSelf(ctx, &fsm.KeyState{Name: name, Version: n, Disable: true})
	}
	if errors.Is(err, fsm.WrongState) {
		return nil // another member has cancelled the deletion first
	}
	return err
}
