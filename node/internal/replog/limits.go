package replog

import "time"

const (
	// MaxCommandSize is the maximum size of a command in bytes, after the leader has added its
	// timestamp. The limit is low because the log's file never shrinks, and because Raft sends up to
	// 64 commands in one request, which should arrive within a heartbeat timeout.
	MaxCommandSize = 64 << 10

	// minTrailingLogs is the default and minimum of [RaftConfig.TrailingLogs], the number of entries
	// that are retained when the log is compacted after a snapshot. With fewer, a follower that is
	// only slightly behind would have to be sent a whole snapshot.
	minTrailingLogs = 10240

	// storeLockTimeout is how long to wait for another process to release its lock on the log's file.
	storeLockTimeout = time.Second

	// AppliedIndexSyncInterval is how often a running log writes its applied index to the
	// [AppliedIndexFile], if the file is behind.
	AppliedIndexSyncInterval = time.Second
)
