// Package clients has tests with programs and libraries of others that use a cluster by nodectl
// agent or at a node's Transit port. It is a module of its own, so that what they need does not
// become a dependency of ours. make clients builds the programs and runs the tests.
package clients
