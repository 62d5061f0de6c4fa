package hostlog

import (
	"fmt"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Leader implements replog.Log. There is none while a program without a custodian in this cluster
// leads the host's log.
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
	case name == "" || name == l.config.Name || l.config.NameInState() == "": // without a state, this node knows no custodian
		return replog.WrapNoLeader(cause)
	default:
		return &HostLeaderError{Leader: name, Cause: cause}
	}
}

// HostLeaderError refuses a change, or a read that must be current, because the member that leads
// the host's log cannot make it. Keys can be used meanwhile, for as long as without a majority. It
// is an ErrNoLeader.
type HostLeaderError struct {
	// Leader is the name of that member.
	Leader string
	// Cause says why its custodian does not answer. It is nil if it has none in this cluster.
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

// Is makes the error an ErrNoLeader.
func (e *HostLeaderError) Is(target error) bool { return target == replog.ErrNoLeader }

// ErrNotAttached: the program has not handed over its log yet.
var ErrNotAttached error = detachedError{}

type detachedError struct{}

func (detachedError) Error() string {
	return "the replica has no log yet: the program that embeds this node gives it one (Replica.Attach)"
}

// Is makes the error an ErrNoLeader.
func (detachedError) Is(target error) bool { return target == replog.ErrNoLeader }
