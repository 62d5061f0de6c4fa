// Package share stores a node's shares of the DKEK (device key encryption key) and decides when
// an old share can safely be erased.
//
// A sharing is one division of the DKEK into shares, one for each holder. A reshare or a rekey
// creates a new sharing, after which the holders erase their old shares. If they erased them too
// early, the DKEK could be lost, and with it every wrapped key. The replicated state records which
// sharing is current, but a malicious Raft leader can show each node a different state. The
// package therefore relies on signatures that it has verified and on the node's own files.
//
// Start with [Store], which holds the shares, and [Store.EraseObsolete], which erases them.
// [ReleaseJournal] records each share that the node has sent out. Whether a share may be sent is
// decided in package ceremony.
//
// The package maintains these invariants:
//
//   - A share is written to disk only in encrypted form, sealed under the node's seal secret.
//   - A node with hardware does not begin to store a share that is enough by itself. Operators supply the
//     DKEK from its escrow when a ceremony needs it: see [Store.Supply].
//   - The node has at most one share for each epoch.
//   - A share is never replaced once the node has signed a report on its sharing or verified the
//     sharing's proof. Such a share is erased only after the node has verified and persisted the
//     proof of a later sharing and, if it is a holder of that sharing, has unsealed its new share.
//   - After a rekey, the last share of the former DKEK is retained until the node has itself
//     verified that the operators retired that DKEK.
//
// A report is a node's signed statement that it loaded a threshold of shares into a device and
// obtained a certain key check value (KCV). An acknowledgement is a holder's signed statement that it
// has stored its share. A proof is a set of reports and acknowledgements which shows that every holder
// has its share and that any threshold of the shares yields the same DKEK.
package share
