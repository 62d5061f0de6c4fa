package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/nodecode"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// RemoveStolen removes the member that q replaces and records its device as lost, after asking [TopicRemoveStolen].
// That needs no approvals, so call it before [Operator.PlanReplacement]. It takes no answer from that member, and does
// nothing that is already done. The nodes refuse it if too few good shares would remain.
func (op *Operator) RemoveStolen(ctx context.Context, q Replacement) error {
	old, st, err := op.findReplaced(ctx, q)
	if err != nil {
		return err
	}
	if isMember(st, old.ID) || lastDeviceOf(st, old.ID).Open > 0 {
		text := fmt.Sprintf("%s (%s) will be removed permanently, and its device will be recorded as lost",
			old.Name, old.ID)
		if err := op.confirm(ctx, TopicRemoveStolen, text); err != nil {
			return err
		}
	}
	op.rememberRemoved(ctx, plandoc.Member{Endpoint: old, Stolen: true})
	return op.removeStolen(ctx, old, q.Reason)
}

// removedMembers returns the records of members that the caller has removed, by name and by ID. A later plan needs the
// key of such a member, so that the other operators can drop it from their cluster files.
func (op *Operator) removedMembers(ctx context.Context) (journal, error) {
	_, own, err := op.signer(ctx)
	if err != nil {
		return journal{}, err
	}
	return op.journalOf(own, "removed"), nil
}

// rememberRemoved only warns of a failure: a full disk must not delay the removal.
func (op *Operator) rememberRemoved(ctx context.Context, m plandoc.Member) {
	j, err := op.removedMembers(ctx)
	if bad := cmp.Or(fsm.CheckName(m.Name), fsm.CheckName(m.ID)); bad != nil { // a node must not choose the path
		err = bad
	} else if err == nil && j.memory == nil {
		err = makeFolder(j.folder)
	}
	for _, name := range []string{m.Name, m.ID} {
		if err == nil {
			err = writeRecord(j, "member-"+name, m)
		}
	}
	if err != nil {
		op.warn("%v; the other operators may have to run nodectl cluster refresh", err)
	}
}

func (op *Operator) removeStolen(ctx context.Context, m api.Endpoint, reason string) error {
	st, other, err := op.statusWithout(ctx, m)
	if err != nil {
		return err
	}
	if ctx = client.WithMember(ctx, other); isMember(st, m.ID) {
		if _, err := op.client.MemberRemove(op.traced(ctx), api.MemberRemoveRequest{Node: m.ID}); err != nil {
			return hints.ForCode(api.CodeWrongState, m.Name+" is still a member: block it in the firewall, "+
				"do what the error says, and give the same command again (docs/repair/stolen.md)", err)
		}
		op.say("removed %s: the other members no longer accept its key", m.Name)
		for _, text := range describe.KeysNaming(ctx, op.client, m.Name, m.Fingerprint) {
			op.warn("%s", text)
		}
	}
	op.trust.Unpin(ctx, m)
	st.DKEK, err = op.client.DKEKStatus(op.traced(ctx))
	if d := lastDeviceOf(st, m.ID); err == nil && d.Open > 0 {
		q := api.RetireRequest{Serial: d.Serial, Index: d.Index, Lost: true, Reason: cmp.Or(reason, "machine stolen")}
		if _, err = op.client.DeviceRetire(op.traced(ctx), q); err == nil {
			op.say("recorded the device %s %s as lost", d.Kind, d.Serial)
		}
	}
	return err
}

// lastDeviceOf returns the last device that left with the DKEK from the member with this ID or name, or zero.
func lastDeviceOf(st api.Status, member string) (last api.FormerDevice) {
	for _, d := range st.DKEK.FormerDevices {
		if (d.Node == member || d.Name == member) && d.Index > last.Index {
			last = d
		}
	}
	return last
}

// electionTime is how long members without a majority are asked again: the replaced member may have been their leader.
const electionTime = 10 * time.Second

// statusWithout returns the status at a member other than old that has a majority, and that member.
func (op *Operator) statusWithout(ctx context.Context, old api.Endpoint) (st api.Status, at api.Endpoint, _ error) {
	remedy := "no other member answers: if their logs are lost, restore a backup (docs/repair/repair-logs.md), " +
		"and if their machines are lost, rebuild the cluster (docs/repair/repair-everything.md)"
	for began := time.Now(); ; {
		answered := false
		for _, m := range op.trust.Members() {
			if m.ID == old.ID {
				continue
			}
			switch st, err := op.client.ClusterStatus(client.WithMember(op.traced(ctx), m)); {
			case err == nil && st.Quorum && st.StateAgeSeconds == 0:
				return st, m, nil
			case err == nil:
				answered = true
				remedy = "bring other members back; if they are lost, recover the quorum at " + m.Name +
					" with nodectl cluster recover (docs/repair/repair-quorum.md)"
			case ctx.Err() != nil || errors.As(err, new(*api.Error)) && !retry.IsTransient(err):
				return st, m, err
			}
		}
		if !answered || time.Since(began) > electionTime {
			break
		}
		if err := retry.Pause(ctx, time.Second); err != nil {
			return st, at, err
		}
	}
	return st, at, hints.With(remedy+"; nodectl cluster diagnose says more", &api.Error{
		Code: api.CodeNoQuorum, Message: "no majority of the members is working, so nothing was changed",
	})
}

// findReplaced returns the present or former member that q replaces, and the status at another one. A former member
// has a key only if the caller has removed it in a replacement, or still has it pinned.
func (op *Operator) findReplaced(ctx context.Context, q Replacement) (old api.Endpoint, st api.Status, err error) {
	if op.trust.File == nil || fsm.CheckName(q.Node) != nil || q.Node == q.With {
		return old, st, invalid("a replacement needs a cluster file, and the name of a member other than the new one")
	}
	spare, err := nodecode.Parse(q.With) // it may have taken over the name
	if err != nil && q.With != "" && fsm.CheckName(q.With) != nil {
		return old, st, invalidError{err}
	}
	isOld := func(m api.Endpoint) bool {
		return (m.Name == q.Node || m.ID == q.Node) && m.ID != spare.ID.String() && !q.Retire
	}
	pinned := firstOf(op.trust.Members(), isOld)
	if st, _, err = op.statusWithout(ctx, pinned); err != nil {
		return old, st, err
	}
	// A node may name a member that is newer than the cluster file, but may not rename a pinned one.
	joined := firstOf(st.Cluster.Members, func(m api.Endpoint) bool {
		return isOld(m) && !slices.ContainsFunc(op.trust.Members(), func(p api.Endpoint) bool { return p.ID == m.ID })
	})
	former, exposed, err := op.findFormer(ctx, st, q.Node)
	switch old = cmp.Or(joined, pinned); {
	case pinned.ID != "" && joined.ID != "":
		return old, st, reusedName(pinned, joined)
	case q.Stolen && exposed && isMember(st, old.ID):
		return old, st, reusedName(former, old)
	case old.ID != "":
		return old, st, nil
	}
	old = former
	if err == nil && old.ID == "" && q.Retire {
		err = blocked(GuardOrder, "give the command without --retire first", fmt.Errorf("%s was not removed", q.Node))
	} else if err == nil && old.ID == "" {
		err = &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("no member is called %q", q.Node),
			Hint: "give the whole name, as in nodectl cluster members"}
	}
	return old, st, err
}

// findFormer returns the last former member with this name or ID, or zero. It also reports whether that was stolen, or
// its device is not known to be wiped.
func (op *Operator) findFormer(ctx context.Context, st api.Status, name string) (api.Endpoint, bool, error) {
	var m plandoc.Member
	j, err := op.removedMembers(ctx)
	if err == nil {
		m, err = readRecord[plandoc.Member](j, "member-"+name)
	}
	ofMember := func(d api.FormerDevice) bool { return isMember(st, d.Node) }
	st.DKEK.FormerDevices = slices.DeleteFunc(slices.Clone(st.DKEK.FormerDevices), ofMember)
	d := lastDeviceOf(st, name)
	if isMember(st, m.ID) || d.Node != "" && d.Node != m.ID {
		m = plandoc.Member{Endpoint: api.Endpoint{ID: d.Node, Name: d.Name}}
	}
	return m.Endpoint, m.Stolen || d.Node != "", err
}

// reusedName refuses to guess: either a good member would be removed, or a stolen one would stay.
func reusedName(former, present api.Endpoint) error {
	const hint = "give an ID in place of the name: %s for the former member, or %s to remove the present one"
	return blocked(GuardObstacle, fmt.Sprintf(hint, former.ID, present.ID),
		fmt.Errorf("a new member has taken over the name %s, so nothing was changed", present.Name))
}
