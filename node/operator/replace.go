package operator

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/draft"
)

// Replacement says which member is replaced, and how. See docs/repair/repair-node.md and docs/repair/stolen.md.
type Replacement struct {
	// Node is the whole name or ID of the member that leaves or has left.
	Node string
	// With is the node code of a prepared machine, or the name of a member that has joined and holds no share. Only
	// with Stolen may it be empty.
	With string
	// Stolen also replaces the DKEK. The next three fields belong to it.
	Stolen bool
	// Hosts rewrap the keys. Members with software devices stand in for those that are not named.
	Hosts api.RekeyHosts
	// Escrow lists the people who get files of the new DKEK. It is needed if people have files of the present one.
	Escrow []api.EscrowPerson
	// EscrowThreshold is how many of them can recover the DKEK. 0 is that of the present escrow, or else a majority.
	EscrowThreshold int
	// Retire asks for the second plan after a theft, which erases the shares of the former DKEK.
	Retire bool

	Reason string
	// Expires is how long the plan is valid. 0 is a day.
	Expires time.Duration
	// AcceptLoss removes the member even if it has the last working device that can hold a key. Stolen implies it.
	AcceptLoss bool
}

// PlanReplacement returns the caller's earlier plan for the same replacement if that is done or can go on, and
// otherwise a new plan for what is left. It changes nothing but scratch devices. After a theft, call
// [Operator.RemoveStolen] first.
func (op *Operator) PlanReplacement(ctx context.Context, q Replacement) (*Plan, error) {
	return publish(op.drafter.PlanReplacement(ctx, draft.Replacement(q)))
}

// RemoveStolen removes the member that q replaces and records its device as lost, after asking [TopicRemoveStolen].
// That needs no approvals, so call it before [Operator.PlanReplacement]. It takes no answer from that member, and does
// nothing that is already done. The nodes refuse it if too few good shares would remain.
func (op *Operator) RemoveStolen(ctx context.Context, q Replacement) error {
	return op.drafter.RemoveStolen(ctx, draft.Replacement(q))
}
