package api

import "io"

// A restore replaces the state of each of its nodes in two steps. The state is first staged: the node verifies it and
// holds it in memory, and continues to serve its old state. Once all nodes have staged it, each one switches to it.

// TypeRestore is the media type of a [RestoreStageRequest] with a state. The snapshot follows the JSON object directly.
const TypeRestore = "application/vnd.keycustodian.restore"

// SignedRestore is a restore that the operators have approved.
type SignedRestore struct {
	// Statement is the exact bytes that the operators signed. It has the digest of the state.
	Statement []byte `json:"statement"`
	// Approvals are the operators' signatures of Statement. Only their operator and signature are used.
	Approvals []Approval `json:"approvals"`
	// Chain is the signed changes of the operators in the state, oldest first. A node that has missed some of them
	// needs them to verify the approvals.
	Chain []GovernRecord `json:"chain,omitempty"`
}

// RestoreStageRequest uploads the state of a restore. Without a state, it only queries the restore's progress.
type RestoreStageRequest struct {
	SignedRestore
	// State writes the snapshot of the state. It is called once for each attempt.
	State io.WriterTo `json:"-"`
}

// RestoreProgress is how far a node has carried out a restore.
type RestoreProgress struct {
	// Staged is true if the node has the state. A node that restarts before the switch must be sent the state again.
	Staged bool `json:"staged"`
	// Switched is true if the node has the restored log. If that is its own, it reopens, and is silent for a moment.
	Switched bool `json:"switched"`
}
