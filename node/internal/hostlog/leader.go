package hostlog

import (
	"fmt"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Leader implements replog.Log. It reports no leader while the host's leader has no custodian in
// this cluster.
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

// HasLeaderRole implements replog.RouterBackend.
func (l *Log) HasLeaderRole() bool { return l.HostLeader() == l.config.Name }

// IsLeader implements replog.Log.
func (l *Log) IsLeader() bool { return l.isCaughtUp() && l.HasLeaderRole() }

func (l *Log) notLeaderError() error {
	leader, _ := l.Leader()
	return &replog.NotLeaderError{Leader: leader}
}

// NoLeaderError implements replog.RouterBackend.
func (l *Log) NoLeaderError(cause error) error {
	switch name := l.HostLeader(); {
	case l.host() == nil:
		return ErrNotAttached
	// A node without state knows no custodians, so it cannot determine whether the leader has one.
	case name == "" || name == l.config.Name || l.config.NameInState() == "":
		return replog.WrapNoLeader(cause)
	default:
		return &HostLeaderError{Leader: name, Cause: cause}
	}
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
		return fmt.Sprintf("the host's log is led by %.63s, which has no custodian in this cluster", e.Leader)
	}
	return fmt.Sprintf("the host's log is led by %.63s, whose custodian does not answer: %v", e.Leader, e.Cause)
}

// Unwrap returns Cause.
func (e *HostLeaderError) Unwrap() error { return e.Cause }

// Is reports whether target is ErrNoLeader.
func (e *HostLeaderError) Is(target error) bool { return target == replog.ErrNoLeader }

// ErrNotAttached indicates that the host has not called [Replica.Attach] yet. It matches ErrNoLeader.
var ErrNotAttached error = detachedError{}

type detachedError struct{}

func (detachedError) Error() string {
	return "the replica has no log yet: the program that embeds this node gives it one (Replica.Attach)"
}

// Is reports whether target is ErrNoLeader.
func (detachedError) Is(target error) bool { return target == replog.ErrNoLeader }
