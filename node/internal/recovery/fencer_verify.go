package recovery

import (
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// contactsFile records when each member last responded to this node.
	contactsFile = "contacts"
	// contactsWriteInterval is the minimum time between two writes of contactsFile.
	contactsWriteInterval = 10 * time.Minute
)

// receive handles a notice from a member. A survivor stores the notice in order to deliver it too. A lost member fences
// itself once a majority of the survivors has sent the notice. A nil result means that the node has done so.
func (f *Fencer) receive(from dkek.Fingerprint, q notice) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.node.Fenced() != nil {
		return f.node.Fence(f.evidence) // the file may not have been written yet
	}
	view := f.node.View()
	sender, ok := view.MemberByFingerprint(from)
	if !ok {
		return refuseNotice("the sender is not a member in this node's state")
	}
	pinned := f.pins.Set()
	q.Approvals = approvalsBy(pinned, q.Approvals)
	statement, err := fsm.VerifyRecover(pinned, q.Statement, q.Approvals)
	if err != nil {
		return err
	}
	if len(removedByStatement(view, statement)) > 0 && view.Incarnation() >= statement.Incarnation {
		return storeNotice(f.node, q)
	}
	if err := f.checkAppliesLocked(view, statement); err != nil {
		return err
	}

	f.witnessed[delivery{string(q.Statement), sender.ID}] = true
	all, witnesses := survivors(view, statement), 0
	for _, m := range all {
		if f.witnessed[delivery{string(q.Statement), m.ID}] {
			witnesses++
		}
	}
	if witnesses <= len(all)/2 {
		return refuseNotice("only %d of %d survivors have confirmed that the recovered cluster runs",
			witnesses, len(all))
	}
	if f.evidence, err = local.WireEncoder.Marshal(q); err != nil {
		return err
	}
	return f.node.Fence(f.evidence)
}

// checkAppliesLocked returns an error unless a signed statement declares this node lost and is still current.
//
// The operators' signatures show only that they approved a plan. If they abandoned it, the recovering node still has
// the signatures, and may be the only survivor. An abandoned plan is recognised by what became of that node: it was
// removed, or it has responded as a member since, which a recovered node never does.
func (f *Fencer) checkAppliesLocked(view *fsm.View, statement *fsm.RecoverStatement) error {
	recovering, isMember := view.Member(statement.Node)
	f.contacts.update(f.node)
	switch {
	case !slices.Contains(statement.Lost, f.node.ID()):
		return refuseNotice("the statement does not declare this node lost")
	case statement.Index == 0:
		return refuseNotice("the statement resumes a host's log, which cannot create a second cluster")
	case statement.Incarnation <= view.Incarnation():
		return refuseNotice("the statement begins incarnation %d, and this node is already in incarnation %d",
			statement.Incarnation, view.Incarnation())
	case !isMember:
		return refuseNotice("the recovering node %v is not a member of this node's cluster", statement.Node)
	case f.contacts.last[statement.Node.String()] > statement.Time:
		return refuseNotice("%s took part in this node's cluster after the plan was made", recovering.Name)
	}
	return nil
}

func refuseNotice(format string, args ...any) error {
	return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf(format, args...)}
}

// approvalsBy returns at most one approval for each operator of a set. A lost member may have missed the addition of an
// operator, whose signature must not invalidate the others.
func approvalsBy(set fsm.OperatorSet, approvals []fsm.Approval) (known []fsm.Approval) {
	for _, operator := range set.Operators {
		fingerprint := operator.Fingerprint()
		if i := slices.IndexFunc(approvals, func(a fsm.Approval) bool { return a.Operator == fingerprint }); i >= 0 {
			known = append(known, approvals[i])
		}
	}
	return known
}

// contacts records when each member last responded to this node. It is persisted so that a member cannot hide its
// return by waiting for this node to restart.
type contacts struct {
	last    map[string]int64 // Unix milliseconds, by node ID
	dirty   bool
	written time.Time
}

func (c *contacts) load(n *local.Node) {
	c.last = map[string]int64{}
	if err := readRecord(n, contactsFile, &c.last); err != nil || c.last == nil {
		n.Logger().Warn("recovery: the record of contacts with members starts again", "reason", err)
		c.last = map[string]int64{}
	}
}

// update copies the times of the members' latest reports, and writes the file if that is due.
func (c *contacts) update(n *local.Node) {
	for m := range n.View().Members() {
		if at := n.LastReport(m.ID).Spoke(); !at.IsZero() && at.UnixMilli() != c.last[m.ID.String()] {
			c.last[m.ID.String()], c.dirty = at.UnixMilli(), true
		}
	}
	if !c.dirty || time.Since(c.written) < contactsWriteInterval {
		return
	}
	c.written = time.Now()
	if err := writeRecord(n, contactsFile, c.last); err != nil {
		n.Logger().Warn("recovery: the record of contacts with members was not written", "reason", err)
		return
	}
	c.dirty = false
}
