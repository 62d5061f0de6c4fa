// Package restore computes the state to which a cluster is restored. It runs on each approving operator's machine,
// and trusts no single node. Start with [Collect], which returns a [Result]. [Result.State] then derives the final
// state from the terms of the plan's author, and [Result.Review] describes it.
//
// The evidence consists of signed states: those that the responding members report, and backup files. The result
// depends only on the content of the evidence and on the [Options], not on paths, order or clocks. Operators who have
// the same evidence therefore compute the same digest.
package restore

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Options are an operator's inputs to a restore. All fields are optional.
type Options struct {
	From       []string // backup files, and directories that are searched with their subdirectories
	Trust      []string // backup files that count although no trusted member has signed them
	Stolen     []string // members that are given up, and whose signatures do not count
	Base       string   // the backup file or the responding member whose state is the base, instead of the newest
	Reinstate  []string // subjects that are exempt from the restrictions of the other evidence, or "all"
	AcceptLoss bool     // proceed although acknowledged changes or key versions are known to be lost
}

// A Position is a place in a cluster's history. A restore can lower the index, but raises the incarnation.
type Position struct {
	Incarnation uint64 `json:"incarnation"`
	Index       uint64 `json:"index"`
}

// A Head identifies a state that contributes to a [Result]. A plan records the author's heads, so that another
// operator can pass them to [Result.ExplainDifference].
type Head struct {
	Position
	Time   time.Time `json:"time"`   // log time of the state
	Digest string    `json:"digest"` // digest of the state, in hexadecimal
}

// A Survivor is a pinned member that has responded, and is not stolen.
type Survivor struct {
	api.Endpoint
}

// A Result is the merged state, with the evidence from which it was computed.
type Result struct {
	Survivors []Survivor     // sorted by ID
	Lost      []api.Endpoint // all other members of the cluster file and of Merged, sorted by ID

	Merged *fsm.View // the base, merged with the evidence that it does not contain
	Heads  []Head    // the base first, and then the evidence that it does not contain

	// Highest has the highest incarnation and the highest index that any evidence or survivor has recorded. The new
	// incarnation must begin beyond both.
	Highest Position

	// Sharing is the sharing with which the cluster continues, and KCV is the check value of its DKEK. Sharing is nil
	// if the cluster has no DKEK.
	Sharing *dkek.Plan
	KCV     dkek.KCV
}
