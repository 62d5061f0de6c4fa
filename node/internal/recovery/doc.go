// Package recovery brings a cluster back into service when Raft cannot do so by itself. It handles
// three situations:
//
//   - A majority of the voters is permanently lost. A recovery continues with the surviving members,
//     from the log of one of them. See [StoppedNode.PlanRecovery].
//   - The members' logs are lost or unusable. A restore starts again from a backup. See
//     [StoppedNode.PlanRestore].
//   - Embedded nodes keep their state in their host program's Raft log, and that program was restored from
//     a backup of its own. A resume accepts the older state. See [PlanNewIncarnation].
//
// Each of these begins a new incarnation of the cluster, in three steps: a node makes a [Plan], the
// operators sign it offline, and the plan is carried out.
//
// Parts of the package work in the background of a running node. The [ChangeRecorder] and
// [TrackRemovals] record changes that a future restore or resume must not undo, such as the removal of
// an operator or a member. The [Fencer] stops members that were declared lost but are still running.
//
// One further kind of plan begins no incarnation. A host program can protect its Raft log with one of the
// cluster's keys. If that key is disabled or comes to require approvals, the program cannot open its log,
// and without the log nobody can enable the key or approve its use. [PlanLogKeyUse] makes a plan that,
// once signed, allows the program to use the key anyway for a limited time.
//
// The package maintains these invariants:
//
//   - A node carries out a plan for a new incarnation only if it is signed by enough of the node's
//     pinned operators. If the operators have changed since they were pinned, the new ones may sign,
//     provided that the node can verify that each change was signed by the operators before it.
//   - A recovery or restore completes its checks before it modifies the log, and preserves the old log
//     next to the new one.
//   - The new log begins at a higher index and term than the old log of every member that carries out
//     the plan, so that Raft prefers the new log. This does not extend to an old log that is unreadable,
//     or to an index or term so high that only a malicious leader can have produced it.
//   - A restore does not reinstate operators, a policy or a node key that the restoring node knows to
//     have been replaced.
//
// DESIGN.md explains the checks and their limits, and specifies the file formats.
package recovery
