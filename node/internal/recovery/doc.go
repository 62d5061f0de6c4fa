// Package recovery brings a cluster back into service when Raft cannot do so by itself. It handles
// three situations:
//
//   - A majority of the voters is permanently lost. A recovery continues from a survivor's log without
//     them. See [StoppedNode.PlanRecovery].
//   - The members' logs are lost or unusable. A restore starts again from a backup. See
//     [StoppedNode.PlanRestore].
//   - Embedded nodes keep their state in their host program's Raft log, and that program was restored from
//     a backup of its own. A resume accepts the older state. See [PlanNewIncarnation].
//
// Each of these begins a new incarnation of the cluster, in three steps: a node makes a [Plan], the
// operators sign it offline, and the plan is carried out.
//
// Parts of the package work in the background of a running node. The [ChangeRecorder] and
// [TrackRemovals] record changes that a future restore or resume must not undo, and the [Fencer] stops
// members that were declared lost but are still running. [PlanLogKeyUse] reuses the plan format for a
// host program that protects its log with one of the cluster's keys, and may no longer use that key.
//
// The package maintains these invariants:
//
//   - A node carries out a plan for a new incarnation only if it is signed by enough of the node's
//     pinned operators. Later operators count too, if signed changes lead from the pinned ones to them.
//   - A recovery or restore completes its checks before it modifies the log, and preserves the old log
//     next to the new one.
//   - That new log begins at a higher index and term than the old log of every member that takes part,
//     unless that old log is unreadable or forged.
//   - A restore does not reinstate operators, a policy or a node key that the restoring node knows to
//     have been replaced.
//
// DESIGN.md explains the checks and their limits, and specifies the file formats.
package recovery
