package members

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Leave is Node.Leave.
func (ms *Members) Leave(ctx context.Context, reason string) error {
	if _, err := ms.node.Membership(); err != nil {
		return err
	}
	_, err := ms.Propose(ctx, ms.node.Command(ms.node.Self(), local.NewRequest(), &fsm.MemberRemove{Node: ms.node.ID(), Reason: reason}))
	return err
}

// Propose commits a request that this node got. It refuses every removal of a member that is
// needed, also if the member itself asks for it.
func (ms *Members) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if remove, ok := command.Body.(*fsm.MemberRemove); ok {
		view, err := ms.node.Consistent(ctx)
		if err != nil {
			view = ms.node.View() // with this view, canSpare says why nothing can be removed
		}
		if err := ms.canSpare(ctx, view, remove.Node); err != nil {
			return fsm.Result{}, err
		}
	}
	return ms.node.Propose(ctx, command)
}

// canSpare refuses the removal of a member that the members which answer now need for a
// majority, or to put the DKEK together. The state counts rows, not running members, so the
// node that gets the request checks before it proposes. A member that does not answer is not
// needed.
func (ms *Members) canSpare(ctx context.Context, view *fsm.View, id dkek.NodeID) error {
	ms.node.RefreshReports(ctx, view)
	if gone, ok := view.Member(id); ok && ms.node.Votes(gone) {
		if err := ms.canSpareVoter(view, gone); err != nil {
			return err
		}
	}
	if err := ms.canSpareFormerShare(view, id); err != nil && ms.node.TakesPart(id) {
		return err
	}
	return ms.canSpareShare(view, id)
}

// canSpareFormerShare returns an error if a rewrap is due, and too few holders of the former DKEK answer without this one.
func (ms *Members) canSpareFormerShare(view *fsm.View, id dkek.NodeID) error {
	former, ok := view.Former()
	if !ok || !view.RewrapDue() || former.Plan.HolderIndex(id) < 0 {
		return nil
	}
	_, answering := ms.node.FormerHolders(view)
	left := len(slices.DeleteFunc(answering, func(m *fsm.Member) bool { return m.ID == id }))
	if left >= former.Plan.Threshold {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("without %s, %s with a share of the former DKEK, and the rewrap takes %d: "+
		"rewrap the keys first (nodectl dkek rekey)", local.MemberName(view, id), words.Count(left, "holder answers", "holders answer"), former.Plan.Threshold)}
}

func (ms *Members) canSpareVoter(view *fsm.View, gone *fsm.Member) error {
	voters, able := 0, 0
	var silent []string
	for _, m := range local.MembersByName(view) {
		switch {
		case !ms.node.Votes(m) || m.ID == gone.ID:
		case ms.node.TakesPart(m.ID):
			able++
			voters++
		default:
			silent = append(silent, m.Name)
			voters++
		}
	}
	if voters == 0 || able > voters/2 || !ms.node.TakesPart(gone.ID) {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("without %s there is no quorum: "+
		"of %d voters only %d take part (not %.80s); bring those back, or remove them first: nodectl cluster remove",
		gone.Name, voters, able, strings.Join(silent, ", "))}
}

func (ms *Members) canSpareShare(view *fsm.View, id dkek.NodeID) error {
	proven, ok := view.Proven()
	if !ok {
		return nil
	}
	left, gives := 0, false
	for _, m := range ms.node.Releasing(view, proven) {
		if m.ID == id {
			gives = true
			continue
		}
		left++
	}
	if !gives || left >= proven.Plan.Threshold {
		return nil
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("without %s no device could be filled: "+
		"%s with a readable share and %d are needed (not %.100s); bring those back, or nodectl dkek reshare among others first",
		local.MemberName(view, id), words.Count(left, "holder answers", "holders answer"), proven.Plan.Threshold,
		strings.Join(ms.node.NotReleasing(view, proven), ", "))}
}
