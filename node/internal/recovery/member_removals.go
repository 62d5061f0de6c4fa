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

// An embedded node may keep its replicated state in the log of its host program. If the host program is
// restored from a backup, that state goes back in time on every member, and members that were removed
// in the meantime reappear in it.
//
// To prevent their return, each such node records removals in a file of its own. The plan for resuming
// the cluster (see [PlanNewIncarnation]) collects these records, and declares the removed members lost.

const (
	// MethodRemovals is the RPC method that returns the IDs of the members whose removal the called
	// member has seen.
	MethodRemovals = "recovery.removals"

	// removalsFile is the name of the file in which a node records those IDs.
	removalsFile = "known-removals"
)

// TrackRemovals registers the handler for [MethodRemovals], and starts a goroutine that keeps
// removalsFile up to date until the node closes. It does nothing unless the node uses a host program's log.
func TrackRemovals(n *local.Node, membership *local.Membership) {
	if _, hosted := n.HostLog(); !hosted {
		return
	}
	local.Handle(n, MethodRemovals, func(context.Context, *fsm.Member, local.Empty) ([]dkek.NodeID, error) {
		ids, _ := knownRemovals(n)
		return ids, nil
	})

	// The function runs after each removal, and once a minute in order to retry a failed write.
	n.StartChangeLoop(membership.State.Watch(fsm.TableRemoved), time.Minute, func(context.Context) {
		ids, fileUpToDate := knownRemovals(n)
		if fileUpToDate {
			return
		}
		if err := writeCBORFile(n, removalsFile, ids); err != nil {
			n.Logger().Error("recovery: failed to save the list of removed members, will retry", "reason", err)
		}
	})
}

// knownRemovals returns the IDs of the removed members that are listed in removalsFile or in the node's
// state. fileUpToDate is false if the file is unreadable or omits any of them.
func knownRemovals(n *local.Node) (ids []dkek.NodeID, fileUpToDate bool) {
	fileUpToDate = true
	if err := readCBORFile(n, removalsFile, &ids); err != nil {
		n.Logger().Warn("recovery: cannot read the saved list of removed members; recreating it. "+
			"After restoring the host program, check nodectl cluster members for nodes that you had removed",
			"reason", err)
		ids = nil
		fileUpToDate = false
	}
	for removed := range n.View().RemovedMembers() {
		if !slices.Contains(ids, removed.ID) {
			ids = append(ids, removed.ID)
			fileUpToDate = false
		}
	}
	return ids, fileUpToDate
}

// collectRemovals gathers the removals that this node and the other members know of. reporters maps each
// removed member to the names of the members that report its removal.
//
// A single report has to suffice, because the majority that committed a removal and the majority that
// responds here may have only one member in common.
//
// A failed query is not an error, because the member may be permanently lost. Instead, notes names such members for
// the operators who sign the plan.
func collectRemovals(ctx context.Context, n *local.Node) (reporters map[dkek.NodeID][]string, notes []string) {
	type response struct {
		ids []dkek.NodeID
		err error
	}
	knownHere, _ := knownRemovals(n)
	query := func(ctx context.Context, m *fsm.Member) (r response) {
		if m.ID == n.ID() {
			r.ids = knownHere
		} else if !slices.Contains(knownHere, m.ID) { // a removed member is not trusted to report on others
			r.err = n.CallMember(ctx, m.ID, MethodRemovals, local.Empty{}, &r.ids)
		}
		return r
	}
	responses := local.QueryMembers(ctx, n, n.View(), peerQueryTimeout, query)

	reporters = map[dkek.NodeID][]string{}
	for _, r := range responses {
		for _, id := range r.Result.ids {
			if !slices.Contains(reporters[id], r.Member.Name) { // a response may repeat an ID
				reporters[id] = append(reporters[id], r.Member.Name)
			}
		}
	}

	// Among the members that remain after these removals, find those whose query failed.
	var silent []string
	remaining := 0
	for _, r := range responses {
		if reporters[r.Member.ID] != nil {
			continue // this member is itself reported as removed
		}
		remaining++
		if r.Result.err != nil {
			silent = append(silent, r.Member.Name)
		}
	}
	if len(silent) == 0 {
		return reporters, nil
	}

	// Unless a majority responded, all the members that know of a removal may be among the silent ones.
	note := fmt.Sprintf("%s did not report which members were removed after the backup", strings.Join(silent, ", "))
	if responded := remaining - len(silent); responded <= remaining/2 {
		note = "WARNING: " + note + ", and those that did are not a quorum, so a removed member may return: " +
			"start or upgrade the missing members and create a new plan. " +
			"If you cannot, check nodectl cluster members afterwards"
	}
	return reporters, []string{note}
}
