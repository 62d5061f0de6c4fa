// Package clients tests third-party programs and libraries against a cluster, which they reach through "nodectl agent"
// or a node's Transit port. It is a separate module, so that their dependencies do not become dependencies of the
// product. "make clients" builds the programs and runs the tests.
package clients
