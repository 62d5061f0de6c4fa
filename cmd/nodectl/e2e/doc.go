// Package e2e contains the end-to-end tests. They run nodectl as an operator would, against nodes that are
// separate processes.
//
// The tests in the directory faults require the build tag faults, which lets nodes crash, lose writes or act
// maliciously. The tests in the directory rig require the build tag rig, and run each node on its own machine.
// The shared helpers are in cmd/nodectl/internal/proctest.
package e2e
