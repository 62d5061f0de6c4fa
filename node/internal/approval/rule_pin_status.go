package approval

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// MethodPinned asks a member whether it has pinned a rule.
	MethodPinned  = "rule.pinned"
	pinnedTimeout = 2 * time.Second
)

// PinnedQuestion names a key's rule and its versions.
type PinnedQuestion struct {
	Name   string      `cbor:"1,keyasint"`
	Rule   fsm.RuleRef `cbor:"2,keyasint"`
	Hashes []dkek.Hash `cbor:"3,keyasint,omitempty"`
	// Index is that of the asking node's state. The member waits until its own has reached it.
	Index uint64 `cbor:"4,keyasint"`
}

// PinnedAt asks each member whether it has pinned a rule of a state, with all versions of its key.
// It returns the names of those that say so, and of the others.
func (r *Rules) PinnedAt(ctx context.Context, view *fsm.View, rule *fsm.RuleRecord) (yes, no []string) {
	q := PinnedQuestion{Name: rule.Name, Rule: *rule.Ref(), Hashes: keyHashes(view, rule.Name), Index: view.Index()}
	answers := local.QueryMembers(ctx, r.node, view, pinnedTimeout, func(ctx context.Context, m *fsm.Member) bool {
		if m.ID == r.node.ID() {
			return r.hasPinned(q)
		}
		var pinned bool
		return r.node.CallMember(ctx, m.ID, MethodPinned, q, &pinned) == nil && pinned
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

func (r *Rules) answerPinned(ctx context.Context, _ *fsm.Member, q PinnedQuestion) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, r.node.ScaleTimeout(pinnedTimeout))
	defer cancel()
	if err := r.node.WaitApplied(ctx, q.Index); err != nil {
		return false, err
	}
	return r.hasPinned(q), nil
}

func (r *Rules) hasPinned(q PinnedQuestion) bool {
	pinned, err := r.follow(r.node.View(), q.Name)
	return err == nil && pinned != nil && *pinned.newest().Ref() == q.Rule && pinned.has(q.Hashes)
}
