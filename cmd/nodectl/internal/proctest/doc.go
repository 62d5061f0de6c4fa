// Package proctest supports tests that run each node as a separate process. It is not linked into nodectl.
//
//   - [Cluster] and [Node] start nodes on loopback, and run nodectl as an operator. [Dev] runs nodectl dev.
//   - [Ledger] and [Rivals] are workloads that create and use keys, and record the responses.
//   - [Cluster.AwaitAgreement], [Cluster.CheckDevices] and [Cluster.CheckSecrets] check a cluster afterwards.
//   - [Impostor] authenticates with a member's key and sends arbitrary requests.
//   - [Browser] drives the web console in headless Chromium.
//   - [OpenDevice] opens emulated smart cards.
//
// A test binary calls [Main] from its TestMain. Tests may run in parallel: each has its own ports and directories.
package proctest
