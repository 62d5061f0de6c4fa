// Package device manages a node's HSM (its device): the login and the PINs, the slots, and the keys
// in those slots.
//
// Every key of the cluster that is live (not destroyed) is stored in the replicated state as a wrapped
// key, that is, encrypted under the DKEK (device key encryption key). The code calls a wrapped key a
// blob. The device acts as a cache of these keys. It may be too small to hold them all, it may be
// unplugged or replaced at any time, and it may contain objects of other programs. This package loads
// keys into the device, evicts them when it is full, and deletes those that were destroyed, without
// deleting objects that it cannot account for.
//
// Start with [Device], which probes the HSM and performs operations in it. [SlotTable] tracks what each
// slot holds and loads keys on demand. The table is filled by a scan, which lists the device's objects
// and matches them against the replicated state. [Reconciler] loads and deletes keys in the background.
// [RejectedPINs] prevents the node from blocking the HSM with a wrong PIN.
//
// The package maintains these invariants:
//
//   - A key that was found in the device or loaded from its blob is proven before it is used. That
//     is, the device must show that the object is the key that the replicated state describes.
//   - A slot is not emptied or reused while an operation is using it, even if the device fails and
//     is scanned again in the meantime. There are two exceptions: the whole device can be erased,
//     and an operator can delete an object from a device that cannot be scanned.
//   - A key is evicted only if its blob is committed.
//   - An object that the node cannot account for is quarantined until an operator decides what to
//     do with it. DESIGN.md lists the cases in which the node deletes an object.
//   - A PIN is recorded on disk before it is tried. A rejected PIN is not sent again unless a new
//     PIN has been set since, and no PIN is tried if the device reports a single remaining try.
//     These checks are skipped for the SO-PIN if the device would accept any, as most blank devices do.
//
// Other packages access the node's device through this package. The exception is package node,
// which uses the [hsm.Token] directly to open it, to check whether it was used before, to reseal it
// and to close it.
package device
