// Package hostlog lets a node use the replicated log of the program that embeds it, instead of
// running a Raft group of its own.
//
// That program is called the host, and the node inside each of its servers is the server's
// custodian. The host decides which servers are members and which one is the leader. Its log
// contains both its own entries and those of the custodians.
//
// Start with [Replica], to which the host's state machine passes the custodians' entries, and
// [Log], which implements [replog.Log] on top of a Replica and a [HostLog].
//
// The package maintains these invariants:
//
//   - An entry that this build cannot apply stops the node, but not the host.
//   - A new leader appends no command until it has applied the entries of the previous leaders.
//   - A node that has detected a rollback of the host's state proposes no command until a restore has
//     started a new incarnation. See [HostRestoredError].
package hostlog

import "github.com/keycustodian/keycustodian/node/host"

// These types describe what the host provides. They are documented in package host.
type (
	HostLog      = host.HostLog
	HostTerm     = host.HostTerm
	HostTransfer = host.HostTransfer
	HostMember   = host.HostMember
	RaftOptions  = host.RaftOptions
)
