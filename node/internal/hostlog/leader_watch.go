package hostlog

import (
	"context"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// watchLeader reports changes of the host's leader to the Router, and periodically persists the
// applied index. When this member becomes the leader, watchLeader runs a barrier, because the state
// must contain every committed entry before commands are validated against it.
func (l *Log) watchLeader(ctx context.Context) {
	if !l.awaitAttach(ctx) {
		return
	}
	host := l.host()
	retryDelay := l.config.Heartbeat / 5
	var lastLeader string
	ticker := time.NewTicker(replog.AppliedIndexSyncInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		if l.failIfMisnamed() {
			return
		}

		// Subscribe before reading the leader, so that no change is missed.
		hostChanged, entryApplied := host.Changed(), l.AppliedChanged()
		_, leaderInState := l.Leader()
		isLeader := l.HasLeaderRole()
		leaderKnown := leaderInState || isLeader
		if leaderKnown {
			// Do not wake up for applied entries. They matter only while the leader's custodian is missing
			// from the state, because one of them may add it.
			entryApplied = nil
		}

		// The Router lets requests wait for a limited time after it last knew a leader. Restart that time
		// whenever the host's leader changes, even if the new leader's custodian is still unknown:
		// SetLeaderKnown(true) resets the time, and the second call records the actual situation.
		if leader := l.HostLeader(); leader != lastLeader {
			lastLeader = leader
			l.SetLeaderKnown(true)
		}
		l.SetLeaderKnown(leaderKnown)
		l.NotifyLeaderChanged()

		// A new leader catches up by running a barrier.
		if isLeader && !l.isCaughtUp() {
			if _, err := l.ReadIndexAsLeader(ctx, replog.ReadRequester{}); err != nil {
				l.config.Logger.Info("the new leader cannot catch up with the host program's log yet, will retry",
					"reason", err)
				wait.Sleep(ctx, retryDelay)
				continue
			}
			if l.failIfMisnamed() { // the state is complete only after the barrier
				return
			}
			l.caughtUpUntil.Store(&hostChanged)
			l.NotifyLeaderChanged()
		}

		select {
		case <-hostChanged:
		case <-entryApplied:
		case <-ticker.C:
			if err := l.config.AppliedFile.Sync(); err != nil {
				l.config.Logger.Error("cannot save the index of the last applied log entry, will retry; "+
					"check the free space and permissions of the data directory", "error", err)
			}
		case <-ctx.Done():
		}
	}
}

// failIfMisnamed stops the node and returns true if Config.Name differs from the node's name in the
// replicated state. Names map custodians to the host's servers, so a leader that used different
// names would remove the other custodians.
func (l *Log) failIfMisnamed() bool {
	joinedAs := l.config.NameInState()
	if joinedAs == "" || joinedAs == l.config.Name {
		return false
	}
	l.fail(fmt.Errorf("node: Config.Name is %s, but this node joined its cluster as %s, and that name cannot change: "+
		"set Config.Name to the original name. If the host program uses other server IDs, also set RaftOptions.Name",
		l.config.Name, joinedAs))
	return true
}

// isCaughtUp reports whether this node has applied every entry that was committed before it became
// the leader: a barrier has confirmed that, and the host has signalled no change since.
//
// A boolean flag would not suffice. A member can lose and regain the leadership before watchLeader
// notices, and may then be missing entries that another leader acknowledged.
func (l *Log) isCaughtUp() bool {
	changed := l.caughtUpUntil.Load()
	if changed == nil {
		return false
	}
	select {
	case <-*changed:
		return false
	default:
		return true
	}
}
