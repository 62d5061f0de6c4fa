package draft

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// RemoveStolen removes the member q.Node immediately, without a plan, and records its device as lost. Unless both are
// already done, it first prompts for confirmation with [session.TopicRemoveStolen].
func (dr *Drafter) RemoveStolen(ctx context.Context, q Replacement) error {
	old, st, err := dr.findReplaced(ctx, q)
	if err != nil {
		return err
	}
	if err := session.CheckNotLostVersion(st, q.NotLost); err != nil {
		hint := session.Hint(err) + "; to remove the stolen member now, run the command without --not-lost"
		return hints.Wrap(hint, err)
	}
	// Prompt if the node is still a member, or if its device is still Open, which means that no operator has recorded
	// what became of it.
	if wire.IsMember(st, old.ID) || wire.LastFormerDevice(st, old.ID).Open > 0 {
		text := fmt.Sprintf("%s (%s) will be removed permanently, and its device will be recorded as lost; "+
			"this does not wait for approvals", old.Name, old.ID)
		if err := dr.AskToConfirm(ctx, session.TopicRemoveStolen, text); err != nil {
			return err
		}
	}
	dr.RecordRemovedMember(ctx, plandoc.Member{Endpoint: old, Stolen: true})
	return dr.Verbs.RemoveStolen(ctx, old, q.Reason)
}

// findReplaced resolves q.Node to a current or former member, and fetches the cluster status from another member.
//
// A successor can reuse the name, and a command can be repeated after the removal. There are therefore three
// candidates:
//
//   - pinned: a member in the cluster file, which is the caller's verified list of members (dr.Trust).
//   - joined: a member that appears in the status, but not yet in the cluster file.
//   - former: a member that has already been removed.
//
// A node code is a string that identifies a new node. The nodes whose codes are in q.With or newCodes are successors,
// and never count as pinned or joined.
//
// q.Retire requests the last step after a theft, which erases the shares of the stolen DKEK. The member has been
// removed by then, so only a former member matches.
//
// A former member has a Fingerprint only if it is in the caller's local journal of removed members, or is still pinned.
func (dr *Drafter) findReplaced(
	ctx context.Context, q Replacement, newCodes ...string,
) (old api.Endpoint, st api.Status, err error) {
	if dr.Trust.File == nil || fsm.ValidateName(q.Node) != nil || q.Node == q.With {
		return old, st, session.Invalidf(
			"replacing a node requires a cluster file, and the name of a member; a node cannot replace itself")
	}
	// q.With must be a node code, a member's name, or empty.
	if _, err := nodecode.Parse(q.With); err != nil && q.With != "" && fsm.ValidateName(q.With) != nil {
		return old, st, session.Invalidf("%w", err)
	}
	isOld := func(m api.Endpoint) bool {
		isCode := func(text string) bool { code, _ := nodecode.Parse(text); return code.ID.String() == m.ID }
		isNew := isCode(q.With) || slices.ContainsFunc(newCodes, isCode)
		return (m.Name == q.Node || m.ID == q.Node) && !isNew && !q.Retire
	}
	pinned := wire.FindFirst(dr.Trust.Members(), isOld)
	if st, _, err = dr.Verbs.StatusFromOtherMember(ctx, pinned); err != nil {
		return old, st, err
	}

	// The status is trusted to name a member that is newer than the cluster file, but not to rename a pinned member.
	joined := wire.FindFirst(st.Cluster.Members, func(m api.Endpoint) bool {
		return isOld(m) && !slices.ContainsFunc(dr.Trust.Members(), func(p api.Endpoint) bool { return p.ID == m.ID })
	})
	former, exposed, formerErr := dr.findFormer(ctx, st, q.Node)
	old = cmp.Or(joined, pinned)
	switch {
	case pinned.ID != "" && joined.ID != "":
		return old, st, reusedNameErr(pinned, joined)
	case q.Stolen && exposed && wire.IsMember(st, old.ID):
		// The theft may refer to the former member, whose device can still hold a DKEK, or to its successor.
		return old, st, reusedNameErr(former, old)
	case old.ID != "": // ignore formerErr: an unreadable journal must not delay a removal
		return old, st, nil
	case formerErr != nil:
		return former, st, formerErr
	case former.ID != "":
		return former, st, nil
	case q.Retire:
		return former, st, session.NewBlocked(session.GuardOrder, hints.For(cause.RemovalUnrecorded),
			fmt.Errorf("cannot retire the stolen DKEK: there is no record that %s was removed", q.Node))
	}
	return former, st, &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("no member is called %q", q.Node),
		Hint: hints.For(cause.MemberNameInexact)}
}

// findFormer returns the most recent former member with the given name or ID, or the zero value. The boolean reports
// whether the member was stolen or its device is not known to be wiped. If the journal cannot be read, findFormer
// returns the error together with the results from st.
func (dr *Drafter) findFormer(ctx context.Context, st api.Status, name string) (api.Endpoint, bool, error) {
	var m plandoc.Member
	j, err := dr.RemovedMembersJournal(ctx)
	if err == nil {
		m, err = journal.Read[plandoc.Member](j, "member-"+name)
	}
	// The status lists the devices that left the cluster with a DKEK, each with the member that had it. An entry
	// identifies a former member, unless that member merely changed its device and is still in the cluster.
	ofMember := func(d api.FormerDevice) bool { return wire.IsMember(st, d.Node) }
	st.DKEK.FormerDevices = slices.DeleteFunc(slices.Clone(st.DKEK.FormerDevices), ofMember)
	d := wire.LastFormerDevice(st, name)
	// Use the device's entry instead of the journal's record if the recorded node is still a member, or if the entry
	// names a different node. The latter includes the case in which the journal has no record.
	if wire.IsMember(st, m.ID) || (d.Node != "" && d.Node != m.ID) {
		m = plandoc.Member{Endpoint: api.Endpoint{ID: d.Node, Name: d.Name}}
	}
	return m.Endpoint, m.Stolen || d.Node != "", err
}

// reusedNameErr returns the error for a name that matches both a former and a current member. A wrong guess would
// either remove a healthy member or leave a stolen one in the cluster.
func reusedNameErr(former, current api.Endpoint) error {
	const hint = "specify an ID instead of the name: %s for the former member, or %s to remove the current one"
	return session.NewBlocked(session.GuardObstacle, fmt.Sprintf(hint, former.ID, current.ID),
		fmt.Errorf("the name %s matches both a former and a current member, so nothing was changed", current.Name))
}
