package replog

import "time"

const (
	// MaxCommandSize is the largest size of a stamped command, in bytes. The store's file never
	// shrinks, and a batch of 64 commands must pass within a heartbeat.
	MaxCommandSize = 64 << 10

	// minTrailingLogs is the smallest number of entries that may stay in the log after a snapshot.
	// With fewer, a follower that lags a little is sent whole snapshots, and a follower whose log
	// differs around the snapshot restores it for ever.
	minTrailingLogs = 10240

	// storeLockTimeout bounds the wait for another process to close the store.
	storeLockTimeout = time.Second

	// AppliedIndexSyncInterval is the longest time before an applied index is in the mark on disk.
	AppliedIndexSyncInterval = time.Second
)
