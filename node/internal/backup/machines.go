package backup

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/machine"
	"github.com/keycustodian/keycustodian/node/api"
)

// MethodMachine is the name of the RPC that returns a member's [machineReport].
const MethodMachine = "backup.machine"

// machinesSince is the first command version at which every member responds to [MethodMachine].
const machinesSince = 15

// A Machine is what a caller has reported about its machine in [api.HeaderMachine].
type Machine struct {
	IsReported bool   // false if the header is missing, as it is from release 0.8.0
	Hash       string // empty if the caller's system has no machine ID
}

// A machineReport describes a member's machine and the backups on it.
type machineReport struct {
	Hash string `cbor:"1,keyasint,omitempty"` // of the machine ID; see [api.HeaderMachine]
	// MissingKeys describes the key versions that only an older file in the member's backup directory has.
	MissingKeys string `cbor:"2,keyasint,omitempty"`
}

// machineReports holds the last report of each member, including this node. They are stored, because a member's machine
// can run a fetcher while its node is down. The map is replaced on each change, since readers share it.
type machineReports map[dkek.NodeID]machineReport

// recordMachine stores a member's report.
func (b *Manager) recordMachine(member dkek.NodeID, r machineReport) {
	b.machines.Update(func(stored *machineReports) bool {
		previous := *stored
		*stored = machineReports{}
		maps.Copy(*stored, previous)
		(*stored)[member] = machineReport{shorten(r.Hash), shorten(r.MissingKeys)}
		return previous[member] != (*stored)[member]
	})
}

// shorten truncates a text that may come from another machine, and reduces it to one line.
func shorten(text string) string { return api.OneLine(fmt.Sprintf("%.400s", text)) }

// refreshMachines queries the other members for their reports.
func (b *Manager) refreshMachines(ctx context.Context, view *fsm.View) {
	b.machines.QueryMembers(ctx, view, func(from dkek.NodeID, r machineReport, err error) {
		if err == nil {
			b.recordMachine(from, r)
		}
	})
}

// isMembersMachine reports whether hash identifies the machine of a member. It first queries the members, one of which
// may have just joined or moved.
func (b *Manager) isMembersMachine(ctx context.Context, hash string) bool {
	view := b.node.View()
	b.refreshMachines(ctx, view)
	isMatch := func(m *fsm.Member) bool { return machine.Same(b.machines.Value()[m.ID].Hash, hash) }
	return slices.ContainsFunc(slices.Collect(view.Members()), isMatch)
}

// canCheckMachine reports whether a caller's machine can be compared with those of all members. During a rolling
// upgrade, it could be the machine of a member that does not report one yet.
func (b *Manager) canCheckMachine(caller Machine) bool {
	view := b.node.View()
	for m := range view.Members() {
		if _, isKnown := b.machines.Value()[m.ID]; !isKnown && view.CommandVersion() < machinesSince {
			return false
		}
	}
	return caller.IsReported
}

// MissingKeys describes the key versions that only an older file in a member's backup directory has, or returns "".
func (b *Manager) MissingKeys(member dkek.NodeID) string {
	return b.machines.Value()[member].MissingKeys
}
