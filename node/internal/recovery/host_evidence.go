package recovery

import (
	"cmp"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
)

// A node on a host program's log cannot replay that log. Its evidence is the state that it had before the host was
// rolled back, and whatever the log has gained since.

// describeHostLog returns the newest state that a node on a host's log has. The index is that of the state in the log.
func (s *Survivor) describeHostLog(log *hostlog.Log) *ReplayedLog {
	previous, _ := log.Rollback()
	applied := hostlog.ReplicaState(s.HostReplica).Machine.State()
	r := &ReplayedLog{Index: applied.Index(), State: cmp.Or(previous, s.Node.View()), node: s.Node}
	var err error
	if r.signer, err = listedKey(s.Node.Identity(), r.State); err != nil {
		r.Error = api.OneLine(api.Plain(err.Error()))
		return r
	}
	r.HasState, r.ReplayedTo = true, max(r.State.Index(), applied.Index())
	return r
}

// DivergedHostState returns the state in a host's log if it has changes that the result of [Survivor.ReplayLog] does
// not, and otherwise nil. A leader that has not detected the rollback can have appended them.
func (s *Survivor) DivergedHostState() *ReplayedLog {
	log, hosted := s.Node.HostLog()
	if !hosted {
		return nil
	}
	previous, _ := log.Rollback()
	applied := hostlog.ReplicaState(s.HostReplica).Machine.State()
	signer, err := listedKey(s.Node.Identity(), applied)
	if previous == nil || err != nil || previous.Contains(applied) {
		return nil
	}
	return &ReplayedLog{HasState: true, State: applied, node: s.Node, signer: signer}
}
