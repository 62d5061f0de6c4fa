// Package members tracks which nodes belong to the cluster and where they can be reached.
//
// The member table in the replicated state (package fsm) is the authoritative list of members. A node
// needs to know its peers before it can receive that state, however, and the state cannot tell which
// members are running. This package fills those gaps. It also detects three conditions under which a
// node must not run: its data directory was rolled back, a second process uses a copy of that
// directory, or its state has diverged from that of the other members.
//
// Start with [Manager], which runs the background tasks, and with [directory], which tells the
// transport whom to admit. The other main parts are:
//
//   - [Manager.Propose], which checks that the removal of a member is safe.
//   - [addressExchange], with which members find each other after their addresses have changed.
//   - [Manager.CheckRollback] and [Manager.CheckNoDuplicateProcess], which check that the node may start.
//   - [Manager.RotateNodeKey], which replaces the key with which the node authenticates itself.
//   - [PeerLogClient] and [RaftStreamLayer], which carry the replicated log's traffic between members.
//
// DESIGN.md describes the limits of these protocols. The package maintains these invariants:
//
//   - A member is identified by its node key. An address is only a hint, and a signed address is
//     accepted only if the member that it names has signed it.
//   - Normally the nodes run their own Raft group. Its leader changes the Raft configuration to match
//     the member table, and handles removals first. An embedded node can use its host program's Raft
//     log instead. The direction is then reversed: the table follows that log's list of servers.
//   - A starting process announces its address only after it has searched for a second process with
//     the same node key, and found none.
//   - After a key rotation, the node retains its previous key until every other member has saved the
//     new one.
package members
