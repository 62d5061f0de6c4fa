package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/describe"
	"github.com/keycustodian/keycustodian/internal/hints"
	"github.com/keycustodian/keycustodian/internal/nodecode"
	"github.com/keycustodian/keycustodian/internal/retry"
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
		text := fmt.Sprintf("%s (%s) is now removed permanently, and its device is recorded as lost",
			old.Name, old.ID)
		if err := op.confirm(ctx, TopicRemoveStolen, text); err != nil {
			return err
		}
	}
	if err := op.rememberStolen(ctx, old); err != nil { // a full disk must not delay the removal
		op.warn("%v; the other operators will have to run nodectl cluster refresh", err)
	}
	return op.removeStolen(ctx, old, q.Reason)
}

// stolenMembers returns the records of members that the caller has removed, by name. A plan needs the key of such a
// member, so that the other operators can drop it from their cluster files.
func (op *Operator) stolenMembers(ctx context.Context) (journal, error) {
	_, own, err := op.signer(ctx)
	if err != nil {
		return journal{}, err
	}
	return op.journalOf(own, "stolen"), nil
}

func (op *Operator) rememberStolen(ctx context.Context, m api.Endpoint) error {
	j, err := op.stolenMembers(ctx)
	if err == nil && j.memory == nil {
		err = makeFolder(j.folder)
	}
	if err != nil {
		return err
	}
	return writeRecord(j, "member-"+m.Name, m)
}

func (op *Operator) removeStolen(ctx context.Context, m api.Endpoint, reason string) error {
	st, other, err := op.statusWithout(ctx, m)
	if err != nil {
		return err
	}
	if ctx = client.WithMember(ctx, other); isMember(st, m.ID) {
		if _, err := op.client.MemberRemove(op.traced(ctx), api.MemberRemoveRequest{Node: m.ID}); err != nil {
			return hints.ForCode(api.CodeWrongState, m.Name+" is still a member: block it in the firewall, "+
				"do what the error says, and give the same command again (docs/stolen.md)", err)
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

// statusWithout returns the status at a member other than old that has a majority, and that member.
func (op *Operator) statusWithout(ctx context.Context, old api.Endpoint) (st api.Status, at api.Endpoint, _ error) {
	remedy := "no other member answers: if their logs are lost, restore a backup (docs/repair-logs.md), " +
		"and if their machines are lost, rebuild the cluster (docs/repair-everything.md)"
	for _, m := range op.trust.Members() {
		if m.ID == old.ID {
			continue
		}
		switch st, err := op.client.ClusterStatus(client.WithMember(op.traced(ctx), m)); {
		case err == nil && st.Quorum:
			return st, m, nil
		case err == nil:
			remedy = "bring other members back; if they are lost, recover the quorum at " + m.Name +
				" with nodectl cluster recover (docs/repair-quorum.md)"
		case ctx.Err() != nil || errors.As(err, new(*api.Error)) && !retry.IsTransient(err):
			return st, m, err
		}
	}
	return st, at, hints.With(remedy+"; nodectl cluster diagnose says more", &api.Error{
		Code: api.CodeNoQuorum, Message: "no majority of the members is working, so nothing was changed",
	})
}

// findReplaced returns the present or former member that q replaces, and the status at another one. A former member
// has a key only if the caller has removed it as stolen, or still has it pinned.
func (op *Operator) findReplaced(ctx context.Context, q Replacement) (old api.Endpoint, st api.Status, err error) {
	if op.trust.File == nil || fsm.CheckName(q.Node) != nil || q.Node == q.With {
		return old, st, invalid("a replacement needs a cluster file, and the name of a member other than the new one")
	}
	spare, err := nodecode.Parse(q.With) // it may have taken over the name
	if err != nil && q.With != "" && fsm.CheckName(q.With) != nil {
		return old, st, invalidError{err}
	}
	isOld := func(m api.Endpoint) bool { return m.Name == q.Node && m.ID != spare.ID.String() && !q.Retire }
	if i := slices.IndexFunc(op.trust.Members(), isOld); i >= 0 {
		old = op.trust.Members()[i]
	}
	if st, _, err = op.statusWithout(ctx, old); err != nil {
		return old, st, err
	}
	if i := slices.IndexFunc(st.Cluster.Members, isOld); i >= 0 && st.Cluster.Members[i].ID != old.ID {
		return old, st, hints.With("run nodectl cluster refresh, and give the same command again",
			fmt.Errorf("%s has joined since your cluster file was written", q.Node))
	} else if old.ID != "" {
		return old, st, nil
	}
	j, err := op.stolenMembers(ctx)
	if err == nil {
		old, err = readRecord[api.Endpoint](j, "member-"+q.Node)
	}
	if d := lastDeviceOf(st, q.Node); d.Node != "" && d.Node != old.ID {
		old = api.Endpoint{ID: d.Node, Name: d.Name}
	}
	if err == nil && old.ID == "" && q.Retire {
		err = blocked(GuardOrder, "give the command without --retire first", fmt.Errorf("%s was not removed", q.Node))
	} else if err == nil && old.ID == "" {
		err = &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("no member is called %q", q.Node),
			Hint: "give the whole name, as in nodectl cluster members"}
	}
	return old, st, err
}
