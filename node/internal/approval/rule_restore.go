package approval

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// MethodRuleMissing asks a member whether the log lacks a rule that it has pinned.
const MethodRuleMissing = "rule.lacks"

// RuleMissingRequest names a key.
type RuleMissingRequest struct {
	Name string `cbor:"1,keyasint"`
	// Index is that of the asking node's state. The member waits until its own has reached it.
	Index uint64 `cbor:"2,keyasint"`
	// MatchSuffix says that Name may be only the end of the key's name, as in the label of an object.
	MatchSuffix bool `cbor:"3,keyasint,omitempty"`
}

// missingFromView returns what this node has pinned for a key, if a state lacks its newest rule.
func (r *PinnedRules) missingFromView(view *fsm.View, name string) *pinnedRule {
	r.mu.RLock()
	pinned := r.byName[name]
	r.mu.RUnlock()
	if pinned == nil {
		return nil
	}
	want := pinned.latest()
	for have := range view.Rules(name, want.Number) {
		if *have.Ref() == *want.Ref() {
			return nil
		}
	}
	return pinned
}

// IsRuleMissing reports whether this node has pinned a rule for a key that demands approvals, and that a
// state lacks. That state cannot judge what may be done with the key.
func (r *PinnedRules) IsRuleMissing(view *fsm.View, name string) bool {
	return r.missingFromView(view, name).latest().RequiresApproval()
}

// predatesIncarnation reports whether a rule is of an earlier incarnation than a state, which lacks it
// because of a restore. Other rules are missing only if a leader lied.
func predatesIncarnation(view *fsm.View, rule *fsm.RuleRecord) bool {
	cluster, ok := view.Cluster()
	o, err := fsm.ParseCeremonyRequest(rule.Open)
	return ok && err == nil && o.Incarnation < cluster.Incarnation
}

// RuleNotRestoredError is the answer while a rule is not in the log again after a restore. Callers try again.
func RuleNotRestoredError(name string) error {
	return &api.Error{Code: api.CodeNoQuorum, Message: fmt.Sprintf("key %s has a rule that the log lacks since a restore, and that is not put back yet", name),
		Hint: "try again; if the backup was of an older build, every member has to run first: see nodectl cluster status"}
}

// RestoreIfMissing returns nil if the log has the rule that this node has pinned for a key. If a restore has
// taken the rule out, Complete puts it back. view must not be older than the call.
func (r *PinnedRules) RestoreIfMissing(ctx context.Context, view *fsm.View, name string) error {
	pinned := r.missingFromView(view, name)
	if pinned == nil {
		return nil
	}
	if !predatesIncarnation(view, pinned.latest()) {
		return &fsm.Error{
			Code:    fsm.NotAllowed,
			Message: fmt.Sprintf("the log lacks the rule of key %s that this node has pinned: see nodectl cluster status", name),
		}
	}
	if r.restoreToLog(ctx, pinned) != nil {
		_, _ = r.node.LatestView(ctx) // another member may have been faster
	}
	if r.missingFromView(r.node.View(), name) != nil {
		return RuleNotRestoredError(name)
	}
	return nil
}

// PeerReportsRuleMissing reports whether a member that answers has pinned a rule for a key that demands
// approvals, and that the log lacks. This node may have been away when the rule was set. With end, it
// asks about every key whose name ends in name.
func (r *PinnedRules) PeerReportsRuleMissing(ctx context.Context, view *fsm.View, name string, end bool) bool {
	if cluster, ok := view.Cluster(); !ok || cluster.Incarnation == 1 {
		return false
	}
	q := RuleMissingRequest{name, view.Index(), end}
	answers := local.QueryMembers(ctx, r.node, view, ruleQueryTimeout, func(ctx context.Context, m *fsm.Member) bool {
		var guards bool
		return m.ID != r.node.ID() && r.node.CallMember(ctx, m.ID, MethodRuleMissing, q, &guards) == nil && guards
	})
	return slices.ContainsFunc(answers, func(a local.MemberResult[bool]) bool { return a.Result })
}

func (r *PinnedRules) handleRuleMissing(ctx context.Context, _ *fsm.Member, q RuleMissingRequest) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, r.node.ScaleTimeout(ruleQueryTimeout))
	defer cancel()
	if err := r.node.WaitApplied(ctx, q.Index); err != nil {
		return false, err
	}
	view := r.node.View()
	if !q.MatchSuffix {
		return r.IsRuleMissing(view, q.Name), nil
	}
	return slices.ContainsFunc(r.keysWithRules(view), func(name string) bool { return strings.HasSuffix(name, q.Name) && r.IsRuleMissing(view, name) }), nil
}

// cancelPendingDeletions takes back the pending deletions of a key whose rule the log lacks since a restore.
// The approvers of that rule have not approved them.
func (r *PinnedRules) cancelPendingDeletions(ctx context.Context, rule *fsm.RuleRecord) error {
	view := r.node.View()
	key, ok := view.Key(rule.Name)
	if !ok || !r.IsRuleMissing(view, rule.Name) || !predatesIncarnation(view, rule) {
		return nil
	}
	for v := range view.Versions(key.ID) {
		if v.State != fsm.Pending {
			continue
		}
		if _, err := r.node.ProposeAsSelf(ctx, &fsm.KeyUndelete{Name: key.Name, Version: v.N}); err != nil && !errors.Is(err, fsm.WrongState) {
			return err
		}
	}
	return nil
}
