// Package recovery brings a cluster back into service when Raft cannot do so by itself: a majority of the voters is
// permanently lost, the members' logs are unusable, or the host program of embedded nodes was restored from a backup.
// The operators' programs compute a restored state from the evidence of each [Survivor], and an [Installer] begins a
// new incarnation of the cluster with it.
//
// Parts of the package work in the background of a running node. The [ChangeRecorder] records changes that a future
// restore must not undo, such as the removal of an operator. The [Fencer] stops members that were declared lost but are
// still running.
//
// A host program can protect its Raft log with one of the cluster's keys. If that key is disabled or comes to require
// approvals, the program cannot open its log, and without the log nobody can enable the key or approve its use.
// [PlanLogKeyUse] makes a [Plan] that, once signed, allows the program to use the key anyway for a limited time.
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
