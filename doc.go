// Package keycustodian is the overview of a library that stores private keys in a cluster of hardware
// security modules (HSMs), so that losing a device does not lose a key. It is for readers who are choosing
// a package, and contains no code.
//
// A cluster consists of nodes, also called custodians. Each node has one device: a SmartCard-HSM, a
// PKCS #11 token or a software device. A key is generated in a device, which wraps (encrypts) it under the
// DKEK (device key encryption key). Raft replicates the wrapped key to a majority of the nodes before its
// creation is acknowledged. The DKEK is split into shares among the nodes, and a threshold of the shares
// can load it into a replacement device. A share leaves its node only in a ceremony, an operation that the
// cluster's operators have signed. If every machine is lost, the keys can be restored from a backup and an
// escrow: shares of the DKEK that people hold.
//
// # Use keys
//
// Start with [github.com/keycustodian/keycustodian/node/client], which connects to a running cluster and
// returns keys that implement [crypto.Signer]. To encrypt many values, such as the rows of a database, add
// [github.com/keycustodian/keycustodian/node/envelope].
//
// # Embed a node
//
// Start with [github.com/keycustodian/keycustodian/node], which runs a node inside your program. If the
// program uses hashicorp/raft, [github.com/keycustodian/keycustodian/node/raftfsm] wraps its state machine
// so that the nodes share its log. The command cmd/sealedkv is a complete example.
// Build the program with GOEXPERIMENT=runtimesecret, or temporary copies of secrets stay in its memory.
//
// # Operate a cluster
//
// Start with [github.com/keycustodian/keycustodian/node/operator], which sets up clusters, approves
// ceremonies, writes backups and replaces nodes. The command nodectl does the same from a shell.
//
// # Use devices without a cluster
//
// Start with [github.com/keycustodian/keycustodian/hsm/standalone], which splits a DKEK into shares, loads it
// into devices and signs with their keys.
//
// # Other packages
//
// [github.com/keycustodian/keycustodian/node/nodetest] starts a cluster in memory for your tests, and
// [github.com/keycustodian/keycustodian/hsm] defines the interface to a device.
//
// Each package's first paragraph says who needs it and whether its API is stable. A program that uses a
// stable API as the previous release documents it keeps working, unless CHANGELOG.md has an upgrade step for
// the change. Every release opens the data that any earlier release has stored.
//
// The manual begins at docs/README.md.
// Read docs/design/threats.md for what a compromised host can obtain: with a software device, that
// includes the DKEK and the keys. Hardware devices have been tested only in emulation.
package keycustodian
