// Package proctest supports tests in which each node is a process. It has no part in nodectl.
//
//   - [Cluster] and [Node] start nodes on loopback, and run nodectl as an operator. [Dev] runs nodectl dev.
//   - [Ledger] and [Rivals] are clients that make and use keys, and record what they were told.
//   - [Cluster.AwaitAgreement], [Cluster.CheckDevices] and [Cluster.CheckSecrets] check a cluster afterwards.
//   - [Impostor] has a member's key, and follows no rules.
//   - [Browser] uses the console.
//
// A test program calls [Main] from its TestMain. Tests may run in parallel: each has its own ports and folders.
package proctest
