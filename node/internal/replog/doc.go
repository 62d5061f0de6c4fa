// Package replog provides the replicated log: an ordered list of commands that a majority of a
// cluster's members has stored, and that each member applies to its own state machine. The package
// treats commands as opaque bytes, and leaves it to its callers to decide who is a member.
//
// Start with [Log], the interface through which a node proposes commands and performs linearizable
// reads, and [Machine], the state machine. [OpenRaft] returns a Log that runs a Raft group of the
// node's own, based on hashicorp/raft. A node that is embedded in a host program can instead share
// that program's log, through package hostlog. [OfflineLog] reads and replaces the Raft files of a
// node that is not running.
//
// In this package, "Raft" on its own usually means the hashicorp/raft library. Much of the code
// wraps that library's stores and transport, in order to detect disk failures and to work around
// its known faults. DESIGN.md lists those faults, and the limits of the workarounds.
//
// The package maintains these invariants:
//
//   - A failed proposal is reported as [ErrNotAppended] only if the command is certainly not in the
//     log. If there is any doubt, the error is [ErrOutcomeUnknown].
//   - After [Log.ReadBarrier] succeeds, the local state includes every command that any member
//     acknowledged before the call.
//   - A [Raft] does not start if its stores belong to another node or cluster, or if they end before
//     the index that the node has recorded in its [AppliedIndexFile].
//   - A Raft verifies the checksum of each entry that it reads from disk, so that a damaged entry is
//     neither applied nor sent to other members.
//
// After a fatal error, such as a damaged entry or the node's removal from the cluster, the log
// stops permanently, and [Log.Err] returns the cause. Failing to store entries, for example on a
// full disk, is normally not fatal: [Log.DiskErr] reports the failure until a write succeeds again.
package replog
