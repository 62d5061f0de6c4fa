// Package e2e has only tests. They use nodectl as an operator does, with nodes that are processes.
//
// The folder faults has those that need a build with the tag faults: nodes that crash, lose writes or lie.
// The folder rig has those with a machine for each node, behind the tag rig. What all share is in
// cmd/nodectl/internal/proctest.
package e2e
