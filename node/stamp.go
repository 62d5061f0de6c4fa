package node

import (
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// stampAndValidate runs on the leader before a command is appended. It adds the time to the command and validates it
// against the current state. A command that it rejects never reaches the log.
func (n *Node) stampAndValidate(m *local.Membership, command []byte) ([]byte, error) {
	decoded, err := fsm.Decode(command)
	if err != nil {
		return nil, err
	}
	now := n.local.StampTime(m.State.State())
	view := m.State.Machine.State()
	switch body := decoded.Body.(type) {
	case *fsm.TimeReset:
		if _, isOperator := view.Operator(decoded.Actor.Who); isOperator {
			now = n.local.AgreedTime() // the operator vouches for clocks that seem stale
		}
	case *fsm.Destroy:
		for _, ref := range body.Items {
			v, ok := view.Version(ref.Key, ref.N)
			if !ok || v.State != fsm.Pending {
				continue // a retry, or a command that Validate rejects
			}
			if m.State.Countdowns.Left(v) > 0 {
				return nil, &fsm.Error{Code: fsm.WrongState, Message: "the waiting period of the deletion is not over"}
			}
			if view.CommandVersion() < fsm.TimeResetSince { // only the log time can make the version due
				now = time.UnixMilli(max(now.UnixMilli(), v.DeleteAfter))
			}
		}
	}
	decoded.Time = now.UnixMilli()
	if err := fsm.Validate(view, decoded); err != nil {
		return nil, err
	}
	return fsm.Stamp(command, now)
}
