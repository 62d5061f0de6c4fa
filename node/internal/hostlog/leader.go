package hostlog

import (
	"fmt"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// The host program elects the leader among its own servers. The node that is embedded in a server is called
// that server's custodian, and has the same name. Only the leader's custodian can append commands. The host
// may elect a server whose custodian is stopped or has not joined the cluster, so the cluster can be without
// a working leader even though the host has one.

// Leader implements replog.Log. It returns the custodian of the host's leader, or false if that leader is
// unknown or has no custodian in this cluster.
func (l *Log) Leader() (replog.Peer, bool) {
	name := l.HostLeader()
	if name == "" {
		return replog.Peer{}, false
	}
	return l.config.MemberByName(name)
}

// HostLeader returns the name of the member that leads the host's log, with or without a custodian
// in this cluster, or "" if none is known.
func (l *Log) HostLeader() string {
	if host := l.host(); host != nil {
		return host.Leader()
	}
	return ""
}

// Members returns the host's members, or none until its log is attached.
func (l *Log) Members() []HostMember {
	if host := l.host(); host != nil {
		return host.Members()
	}
	return nil
}

// HasLeaderRole implements replog.RouterBackend. It reports whether this node's server is the host's leader.
func (l *Log) HasLeaderRole() bool { return l.HostLeader() == l.config.Name }

// IsLeader implements replog.Log. Unlike HasLeaderRole, it also requires that this node has applied every
// entry that previous leaders committed.
func (l *Log) IsLeader() bool { return l.isCaughtUp() && l.HasLeaderRole() }

func (l *Log) notLeaderError() error {
	leader, _ := l.Leader()
	return &replog.NotLeaderError{Leader: leader}
}

// NoLeaderError implements replog.RouterBackend. It returns the error for a request that reached no leader.
// That is a [HostLeaderError] if another server leads the host's log, but its custodian is missing or does not respond.
func (l *Log) NoLeaderError(cause error) error {
	leader := l.HostLeader()
	if l.host() == nil {
		return ErrNotAttached
	}
	if leader == "" || leader == l.config.Name {
		return replog.WrapNoLeader(cause)
	}
	if l.config.NameInState() == "" {
		// The replicated state does not even list this node, so it cannot show whether the leader has a custodian.
		return replog.WrapNoLeader(cause)
	}
	return &HostLeaderError{Leader: leader, Cause: cause}
}

// HostLeaderError indicates that a change or a linearisable read failed because the host's leader
// has no working custodian. Keys remain usable for as long as they would without a quorum.
// The error matches ErrNoLeader.
type HostLeaderError struct {
	// Leader is the name of the member that leads the host's log.
	Leader string
	// Cause is the reason why the leader's custodian did not respond. It is nil if the leader has no
	// custodian in this cluster.
	Cause error
}

func (e *HostLeaderError) Error() string {
	if e.Cause == nil {
		return fmt.Sprintf("the host program's Raft leader is %.63s, which has no keycustodian node in this cluster",
			e.Leader)
	}
	return fmt.Sprintf("the host program's Raft leader is %.63s, whose keycustodian node does not respond: %v",
		e.Leader, e.Cause)
}

// Unwrap returns Cause.
func (e *HostLeaderError) Unwrap() error { return e.Cause }

// Is reports whether target is ErrNoLeader.
func (e *HostLeaderError) Is(target error) bool { return target == replog.ErrNoLeader }

// ErrNotAttached indicates that the host has not called [Replica.Attach] yet. It matches ErrNoLeader.
var ErrNotAttached error = notAttachedError{}

type notAttachedError struct{}

func (notAttachedError) Error() string {
	return "the replica has no log yet: the program that embeds this node has not called Replica.Attach"
}

// Is reports whether target is ErrNoLeader.
func (notAttachedError) Is(target error) bool { return target == replog.ErrNoLeader }
