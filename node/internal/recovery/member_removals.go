package recovery

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// MethodRemovals requests the IDs of all members whose removal the called member has seen.
	MethodRemovals = "recovery.removals"
	// removalsFile contains those IDs, so that they outlast a restore of the host.
	removalsFile = "known-removals"
)

// TrackRemovals records each removal of a member outside the host's log, and reports the record to other members. It
// does nothing on a node with its own Raft group.
func TrackRemovals(n *local.Node, m *local.Membership) {
	if _, hosted := n.HostLog(); !hosted {
		return
	}
	local.Handle(n, MethodRemovals, func(context.Context, *fsm.Member, local.Empty) ([]dkek.NodeID, error) {
		ids, _ := knownRemovals(n)
		return ids, nil
	})
	n.StartChangeLoop(m.State.Watch(fsm.TableRemoved), time.Minute, func(context.Context) {
		ids, stored := knownRemovals(n)
		if stored {
			return
		}
		if err := writeCBORFile(n, removalsFile, ids); err != nil {
			n.Logger().Error("recovery: the removed members were not recorded, will retry", "reason", err)
		}
	})
}

// knownRemovals returns the removed members in removalsFile and in the node's state, and whether the file has them all.
func knownRemovals(n *local.Node) (ids []dkek.NodeID, stored bool) {
	if err := readCBORFile(n, removalsFile, &ids); err != nil {
		n.Logger().Warn("recovery: the record of removed members starts again", "reason", err)
		ids = nil
	} else {
		stored = true
	}
	for removed := range n.View().RemovedMembers() {
		if !slices.Contains(ids, removed.ID) {
			ids, stored = append(ids, removed.ID), false
		}
	}
	return ids, stored
}

// collectRemovals queries all members for removals. For each removed member it returns the names of the members that
// report the removal. One report is enough, because two majorities may have only one member in common.
//
// A member that does not respond does not prevent a resume: it may run release 0.5.0, or be gone for good. The returned
// notes name such members to the operators instead.
func collectRemovals(ctx context.Context, n *local.Node) (removedBy map[dkek.NodeID][]string, notes []string) {
	type response struct {
		ids []dkek.NodeID
		err error
	}
	own, _ := knownRemovals(n)
	query := func(ctx context.Context, m *fsm.Member) (r response) {
		if m.ID == n.ID() {
			r.ids = own
		} else if !slices.Contains(own, m.ID) { // a removed member has no say
			r.err = n.CallMember(ctx, m.ID, MethodRemovals, local.Empty{}, &r.ids)
		}
		return r
	}
	responses := local.QueryMembers(ctx, n, n.View(), peerQueryTimeout, query)
	removedBy = map[dkek.NodeID][]string{}
	for _, r := range responses {
		for _, id := range r.Result.ids {
			if !slices.Contains(removedBy[id], r.Member.Name) {
				removedBy[id] = append(removedBy[id], r.Member.Name)
			}
		}
	}
	var silent []string
	remaining := 0
	for _, r := range responses {
		if removedBy[r.Member.ID] != nil {
			continue
		}
		remaining++
		if r.Result.err != nil {
			silent = append(silent, r.Member.Name)
		}
	}
	if len(silent) == 0 {
		return removedBy, nil
	}
	note := fmt.Sprintf("%s did not report which members were removed after the backup", strings.Join(silent, ", "))
	if remaining-len(silent) <= remaining/2 {
		note = "WARNING: " + note + ", and the others are no majority, so a removed member may return: " +
			"start or upgrade those members and make a new plan, or check nodectl cluster members afterwards"
	}
	return removedBy, []string{note}
}
