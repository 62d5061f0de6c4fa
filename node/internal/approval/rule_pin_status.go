package approval

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// MethodRulePinned asks a member whether it has pinned a rule.
	MethodRulePinned = "rule.pinned"
	ruleQueryTimeout = 2 * time.Second
)

// RulePinnedRequest names a key's rule and its versions.
type RulePinnedRequest struct {
	Name          string      `cbor:"1,keyasint"`
	Rule          fsm.RuleRef `cbor:"2,keyasint"`
	VersionHashes []dkek.Hash `cbor:"3,keyasint,omitempty"`
	// Index is that of the asking node's state. The member waits until its own has reached it.
	Index uint64 `cbor:"4,keyasint"`
}

// QueryPinStatus asks each member whether it has pinned a rule of a state, with all versions of its key.
// It returns the names of those that say so, and of the others.
func (r *PinnedRules) QueryPinStatus(ctx context.Context, view *fsm.View, rule *fsm.RuleRecord) (yes, no []string) {
	q := RulePinnedRequest{Name: rule.Name, Rule: *rule.Ref(), VersionHashes: keyHashesToPin(view, rule.Name), Index: view.Index()}
	answers := local.QueryMembers(ctx, r.node, view, ruleQueryTimeout, func(ctx context.Context, m *fsm.Member) bool {
		if m.ID == r.node.ID() {
			return r.pinAndConfirm(q)
		}
		var pinned bool
		return r.node.CallMember(ctx, m.ID, MethodRulePinned, q, &pinned) == nil && pinned
	})
	for _, a := range answers {
		if a.Result {
			yes = append(yes, a.Member.Name)
		} else {
			no = append(no, a.Member.Name)
		}
	}
	return yes, no
}

func (r *PinnedRules) handleRulePinned(ctx context.Context, _ *fsm.Member, q RulePinnedRequest) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, r.node.ScaleTimeout(ruleQueryTimeout))
	defer cancel()
	if err := r.node.WaitApplied(ctx, q.Index); err != nil {
		return false, err
	}
	return r.pinAndConfirm(q), nil
}

func (r *PinnedRules) pinAndConfirm(q RulePinnedRequest) bool {
	pinned, err := r.verifyAndPin(r.node.View(), q.Name)
	return err == nil && pinned != nil && *pinned.latest().Ref() == q.Rule && pinned.hasAllHashes(q.VersionHashes)
}
