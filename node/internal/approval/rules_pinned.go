package approval

import (
	"context"
	"sync"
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
	ctx, cancel := context.WithTimeout(ctx, r.node.Stretch(pinnedTimeout))
	defer cancel()
	q := PinnedQuestion{Name: rule.Name, Rule: *rule.Ref(), Hashes: keyHashes(view, rule.Name), Index: view.Index()}
	members := local.MembersByName(view)
	pinned := make([]bool, len(members))
	var asking sync.WaitGroup
	for i, m := range members {
		asking.Go(func() {
			if m.ID == r.node.ID() {
				pinned[i] = r.hasPinned(q)
			} else if r.node.Call(ctx, m.ID, MethodPinned, q, &pinned[i]) != nil {
				pinned[i] = false
			}
		})
	}
	asking.Wait()
	for i, m := range members {
		if pinned[i] {
			yes = append(yes, m.Name)
		} else {
			no = append(no, m.Name)
		}
	}
	return yes, no
}

func (r *Rules) answerPinned(ctx context.Context, _ *fsm.Member, q PinnedQuestion) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, r.node.Stretch(pinnedTimeout))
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
