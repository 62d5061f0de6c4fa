// Package recovery brings a cluster back into service when Raft cannot do so by itself. It handles two situations,
// each of which begins a new incarnation of the cluster:
//
//   - A majority of the voters is permanently lost, or the members' logs are unusable. The operators' programs compute
//     a restored state from the evidence of each [Survivor], and an [Installer] replaces the node's log with it.
//   - Embedded nodes store their state in their host program's Raft log, and that program was restored from a backup
//     of its own. A resume accepts the older state: a node makes a [Plan], the operators sign it offline, and the node
//     commits it. See [PlanNewIncarnation].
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
//   - A node begins a new incarnation only if enough of its pinned operators have signed. If the operators have changed
//     since they were pinned, the new ones may sign a restore, provided that the node can verify each change.
//   - A restore completes its checks before it modifies the log, and preserves the old log next to the new one.
//   - Unless it is held, a node accepts no state that is missing the operators or the rules that it has pinned.
//
// DESIGN.md explains the checks and their limits, and specifies the file formats.
package recovery
