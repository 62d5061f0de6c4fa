package replog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// A raftTransport carries Raft's messages, including pre-votes. Its LocalAddr must be the address at
// which other members reach this node.
type raftTransport interface {
	raft.Transport
	raft.WithPreVote
}

// DefaultHeartbeatTimeout is the default value of [RaftConfig.HeartbeatTimeout].
const DefaultHeartbeatTimeout = 500 * time.Millisecond

// DefaultRequestTimeout returns the default value of [RaftConfig.RequestTimeout]. That is 10 seconds,
// or proportionally more if heartbeatTimeout is longer than its default.
func DefaultRequestTimeout(heartbeatTimeout time.Duration) time.Duration {
	return 20 * max(heartbeatTimeout, DefaultHeartbeatTimeout)
}

// raftHeartbeatInterval returns the interval at which hashicorp/raft sends heartbeats, before jitter.
func raftHeartbeatInterval(heartbeatTimeout time.Duration) time.Duration {
	return heartbeatTimeout / 10
}

// A RaftConfig configures one member of a Raft group. ID, Transport and Machine are required.
//
// BeforeStart, CheckMember and OnPeerIndex let the node detect a rollback: the replacement of a member's
// data directory by an older copy, after which the member is missing entries that it had acknowledged.
type RaftConfig struct {
	ID        string        // the node ID in hex, which is permanent and never reused
	ClusterID string        // the cluster ID in hex
	Dir       string        // the directory of Raft's stores; if empty, they are in memory, for tests
	Memory    *MemoryStores // if Dir is empty, optional in-memory stores that survive a restart
	Transport raftTransport // closed by [Raft.Close], if it implements [raft.WithClose]
	Machine   Machine       // the state machine to which committed commands are applied
	Peers     PeerClient    // sends the requests that are not Raft messages, such as forwarded proposals
	Logger    *slog.Logger  // if nil, nothing is logged

	// Stamp returns a copy of command that includes the leader's time, or an error if the command is
	// invalid. The leader calls it before appending the command, and may call it again after an error.
	// It must not modify or retain its argument. If Stamp is nil, commands are appended unchanged.
	Stamp func(command []byte, now time.Time) ([]byte, error)

	// BeforeStart, if not nil, is called with the last index in the log or its snapshot. Raft has not
	// started yet, so this process has neither voted nor acknowledged an entry. If BeforeStart
	// returns an error, so does [OpenRaft].
	BeforeStart func(lastIndex uint64) error

	// CheckMember, if not nil, is called before Raft receives the first request, other than a
	// heartbeat, from each member. lastIndex returns the last index in this node's log. CheckMember
	// may block. If it returns an error, the log stops. The node uses it to check with the member
	// whether this log once had more entries, before new entries can hide such a rollback.
	CheckMember func(from raft.ServerID, lastIndex func() uint64) error

	// OnPeerIndex, if not nil, is called when another member is seen to have the committed entry at
	// index on its disk. That happens many times a second, so it must be fast.
	OnPeerIndex func(id raft.ServerID, index uint64)

	// EndsWithRestore, if not nil, reports whether the last change to the state machine was the
	// restore of a backup, at the given index. If so, a [restoreGuard] isolates this node from the
	// members that have not been restored.
	EndsWithRestore func(index uint64) bool

	// FetchLogEnd queries another member for the term and index of its last entry. It is required if
	// EndsWithRestore is set.
	FetchLogEnd func(context.Context, Peer) (LogEnd, error)

	// OnFatal, if not nil, is called when an error stops the log permanently, after which the node
	// must exit. It is called at most once, in its own goroutine. [Raft.Close] does not cause a call.
	OnFatal func(error)

	// HeartbeatTimeout is how long the leader may be silent before a follower starts an election, which
	// it does after a further random delay. It is also the least election timeout. If it is shorter
	// than the longest pause of a machine, the leader changes needlessly. The default is 500 ms, with
	// which a silent leader is replaced in about a second.
	HeartbeatTimeout time.Duration

	// ExitDetector, if not nil, lets a follower notice that the leader's process has exited, and
	// start an election without waiting for HeartbeatTimeout.
	ExitDetector peerExitDetector

	// RequestTimeout limits a request whose context has no deadline. Regardless of any deadline, it also
	// limits the wait to enqueue an entry in Raft. For the default, see [DefaultRequestTimeout].
	RequestTimeout time.Duration

	// SnapshotAfter is the number of new entries after which a snapshot is due. If it is 0, the
	// threshold depends on the size of the state: see [RaftConfig.isSnapshotDue].
	SnapshotAfter uint64

	// SnapshotInterval is the minimum time between checks whether a snapshot is due. A random delay
	// of up to the same length is added. The default is 30 seconds.
	SnapshotInterval time.Duration

	// TrailingLogs is the number of recent entries that compaction after a snapshot leaves in the log.
	// More may remain, for example for a member that is catching up from a snapshot. The default,
	// which is also the minimum, is 10240.
	TrailingLogs uint64
}

// leaderWaitTimeout returns the longest time that a request waits for a leader.
func (c *RaftConfig) leaderWaitTimeout() time.Duration { return 4 * c.HeartbeatTimeout }

// setDefaultsAndValidate replaces zero values with their defaults, and returns an error if the
// resulting configuration is invalid.
func (c *RaftConfig) setDefaultsAndValidate() error {
	setDefault(&c.HeartbeatTimeout, DefaultHeartbeatTimeout)
	setDefault(&c.RequestTimeout, DefaultRequestTimeout(c.HeartbeatTimeout))
	setDefault(&c.SnapshotInterval, 30*time.Second)
	setDefault(&c.TrailingLogs, minTrailingLogs)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}

	switch {
	case c.ID == "" || c.Machine == nil || c.Transport == nil:
		return errors.New("internal error: ID, Machine and Transport are required")
	case c.TrailingLogs < minTrailingLogs:
		return fmt.Errorf("TrailingLogs is %d, but must be at least %d", c.TrailingLogs, minTrailingLogs)
	}
	return validateAdvertiseAddress(string(c.Transport.LocalAddr()))
}

// setDefault sets *value to defaultValue if it is the zero value.
func setDefault[T comparable](value *T, defaultValue T) {
	if *value == *new(T) {
		*value = defaultValue
	}
}

// validateAdvertiseAddress rejects an address that can be listened on but not dialled from another
// machine, such as "0.0.0.0:7400" or one with port 0. Other members store this node's address in
// their Raft configuration in order to connect to it.
func validateAdvertiseAddress(addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil // assume that it is a name on an in-memory network
	}
	ip := net.ParseIP(host)
	anyHost := host == "" || (ip != nil && ip.IsUnspecified())
	anyPort := port == "" || port == "0"
	if anyHost || anyPort {
		return fmt.Errorf("%q is not an address that other members can reach: set advertise to a specific HOST:PORT",
			addr)
	}
	return nil
}

// appliedIndexPath returns the path of the [AppliedIndexFile], or "" if the stores are in memory. The
// file, which is called "mark" on disk and in messages, is next to c.Dir instead of inside it. It
// therefore survives if c.Dir is replaced by an older copy, and reveals the rollback.
func (c *RaftConfig) appliedIndexPath() string {
	if c.Dir == "" {
		return ""
	}
	return filepath.Join(filepath.Dir(c.Dir), "mark")
}

// hashicorpConfig returns the library's configuration for c. Raft reports on notify when this node
// gains or loses leadership.
func (c *RaftConfig) hashicorpConfig(logger hclog.Logger, notify chan<- bool) *raft.Config {
	conf := raft.DefaultConfig()
	conf.ProtocolVersion = raft.ProtocolVersionMax
	conf.LocalID = raft.ServerID(c.ID)
	conf.Logger = logger
	conf.NotifyCh = notify
	conf.HeartbeatTimeout = c.HeartbeatTimeout
	conf.ElectionTimeout = c.HeartbeatTimeout
	conf.LeaderLeaseTimeout = c.HeartbeatTimeout * 4 / 5

	// Send up to 64 entries in one request. BatchApplyCh makes Raft also buffer that many commands, so
	// that commandBatcher can submit a batch without waiting for Raft to receive each command.
	conf.MaxAppendEntries = 64
	conf.BatchApplyCh = true

	// Disable Raft's own snapshot schedule, which snapshotLoop replaces.
	conf.SnapshotThreshold = math.MaxUint64
	conf.TrailingLogs = c.TrailingLogs

	// Only the first call of Shutdown can wait for Raft's goroutines, so leave that call to Close.
	conf.ShutdownOnRemove = false
	// Pre-votes prevent a node that returns from a partition from deposing a working leader.
	conf.PreVoteDisabled = false
	conf.NoLegacyTelemetry = true
	return conf
}
