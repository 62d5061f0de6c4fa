package approval

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A member enforces a key's approval rule against a malicious leader only after it has pinned the rule,
// that is, verified it and stored it on its own disk (see [PinnedRules]). The call in this file lets
// operators find out which members have done so.

const (
	// MethodRulePinned is the peer call that asks a member whether it has pinned a rule. Its request is
	// a [RulePinnedRequest], and its response is a bool.
	MethodRulePinned = "rule.pinned"

	// ruleQueryTimeout limits the calls [MethodRulePinned] and [MethodRuleMissing].
	ruleQueryTimeout = 2 * time.Second
)

// RulePinnedRequest is the request of [MethodRulePinned].
type RulePinnedRequest struct {
	// Name is the name of the key.
	Name string `cbor:"1,keyasint"`
	// Rule identifies the rule that should be the newest one pinned for the key.
	Rule fsm.RuleRef `cbor:"2,keyasint"`
	// VersionHashes identifies the key versions that the member should have pinned with the rule. The rule
	// is then bound to them: it applies even if they appear under another name. See [versionHashes].
	VersionHashes []dkek.Hash `cbor:"3,keyasint,omitempty"`
	// AppliedIndex is the caller's applied log index. The member waits until it has applied that index too.
	AppliedIndex uint64 `cbor:"4,keyasint"`
}

// QueryPinStatus asks all members, including this node, whether they have pinned rule together with all
// the versions that its key has in view. It returns the names of the members that confirm this, and the
// names of the others, which include those that do not respond.
func (r *PinnedRules) QueryPinStatus(
	ctx context.Context, view *fsm.View, rule *fsm.RuleRecord,
) (confirmed, unconfirmed []string) {
	request := RulePinnedRequest{
		Name:          rule.Name,
		Rule:          *rule.Ref(),
		VersionHashes: keyHashesToPin(view, rule.Name),
		AppliedIndex:  view.Index(),
	}
	query := func(ctx context.Context, member *fsm.Member) bool {
		if member.ID == r.node.ID() {
			return r.pinAndConfirm(request)
		}
		var isPinned bool
		err := r.node.CallMember(ctx, member.ID, MethodRulePinned, request, &isPinned)
		return err == nil && isPinned
	}

	for _, response := range local.QueryMembers(ctx, r.node, view, ruleQueryTimeout, query) {
		if response.Result {
			confirmed = append(confirmed, response.Member.Name)
		} else {
			unconfirmed = append(unconfirmed, response.Member.Name)
		}
	}
	return confirmed, unconfirmed
}

// handleRulePinned serves [MethodRulePinned].
func (r *PinnedRules) handleRulePinned(ctx context.Context, _ *fsm.Member, request RulePinnedRequest) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, r.node.ScaleTimeout(ruleQueryTimeout))
	defer cancel()
	if err := r.node.WaitApplied(ctx, request.AppliedIndex); err != nil {
		return false, err
	}
	return r.pinAndConfirm(request), nil
}

// pinAndConfirm pins any new rules and versions of the key from this node's replicated state. It then
// reports whether the newest pinned rule is the requested one, and is bound to all requested versions.
func (r *PinnedRules) pinAndConfirm(request RulePinnedRequest) bool {
	pinned, err := r.verifyAndPin(r.node.View(), request.Name)
	if err != nil || pinned == nil {
		return false
	}
	return *pinned.latest().Ref() == request.Rule && pinned.hasAllHashes(request.VersionHashes)
}
