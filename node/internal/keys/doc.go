// Package keys creates, imports, manages and uses the cluster's keys on one node.
//
// A key has a name and numbered versions. The replicated state stores each version as a wrapped key,
// which the code calls a blob: the key material, encrypted under the DKEK (device key encryption key).
// To use a version, a node loads its blob into a slot of its device (HSM). This package keeps the state
// and the device consistent, although a proposal to Raft can time out, a node's state can be stale, and
// a restore from a backup can drop versions that devices still hold.
//
// Each key has a policy of its own ([fsm.KeyPolicy]), distinct from the cluster's. It can set the
// required number of copies, and restrict the key to specific clients.
//
// Start with [Keys], of which a node has one once it is unsealed (has its seal secret):
//
//   - [Keys.Create], [Keys.Rotate], [Keys.ImportKey] and [Keys.Adopt] add versions, in the steps that
//     create_version.go describes. Adopt takes its key from a quarantined object in the device.
//   - [Keys.PerformBatch] signs, decrypts or performs another operation. It can forward the operation to
//     another node if this node's device is unable to perform it or would be slower.
//   - [Keys.Get] and [Keys.List] look keys up. [Keys.SetDisabled] and [Keys.ScheduleDeletion] take them
//     out of service.
//
// Many methods take a key reference, ref, of the form NAME or NAME@VERSION. Depending on the method, a
// name alone denotes the newest version or all versions.
//
// The package maintains these invariants:
//
//   - A new version is acknowledged only after a device has shown that the blob yields the right key,
//     the blob has been committed, and the required number of devices hold the version (unless it has
//     been destroyed in the meantime).
//   - All attempts with the same request ID yield at most one version, so a caller can safely retry
//     after an [OutcomeUnknownError].
//   - An import is refused if its key is recognised as an existing version, even a destroyed one.
//   - The approvals for a key operation or an export are verified against the operators and approval
//     rules that this node has pinned on its own disk, because a malicious Raft leader can forge the
//     replicated state.
//
// DESIGN.md explains the design decisions, and specifies the calls between nodes.
package keys
