// Package restore computes the state to which a cluster is restored. It runs on each approving operator's machine,
// and trusts no single node. Start with [Collect], which returns a [Result]. [Result.State] then derives the final
// state from the terms of the plan's author, and [Result.Review] describes it.
//
// The evidence consists of signed states: those that the responding members report, and backup files. The result
// depends only on the content of the evidence and on the [Options], not on paths, order or clocks. Operators who have
// the same evidence therefore compute the same digest.
package restore

import (
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// Options are an operator's inputs to a restore. All fields are optional.
type Options struct {
	From       []string // backup files, and directories that are searched with their subdirectories
	Trust      []string // backup files and responding members whose states count, whoever has signed them
	Stolen     []string // members that are given up, and whose signatures do not count
	Base       string   // the backup file or the responding member whose state is the base, instead of the newest
	Reinstate  []string // subjects that are exempt from the restrictions of the other evidence, or "all"
	AcceptLoss bool     // proceed although acknowledged changes or key versions are known to be lost

	// Lost names the key versions, as NAME@N, whose loss AcceptLoss covers without a review. It also names
	// the members that are given up although they could stay as an [AbsentMember].
	Lost []string

	// Reviewed declares that a person reads the review. Otherwise what only the review would reveal is an error.
	Reviewed bool

	// Nodes are the machines whose codes the operator has passed. They are normally blank. After an unfinished restore,
	// some are members that the cluster file does not list yet.
	Nodes []api.Endpoint

	// EscrowDKEK, if not zero, identifies the DKEK in the escrow file. It becomes the only DKEK on which keys depend,
	// and the members' later sharings are ignored.
	EscrowDKEK dkek.KCV

	NewCluster *NewCluster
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

	// AuditSeq and AuditHash identify the latest audit record.
	AuditSeq  uint64 `json:"audit_seq"`
	AuditHash string `json:"audit_hash"`
}

// A Survivor is a pinned member or one of [Options.Nodes] that has responded, and is neither stolen nor removed.
type Survivor struct {
	api.Endpoint
	Report api.Evidence // not signed; its Public field matches the pinned fingerprint
	Joins  bool         // it became a member after the base, so the terms must list it as joining
}

// A Result is the merged state, with the evidence from which it was computed.
type Result struct {
	Survivors []Survivor       // sorted by ID
	Absent    []AbsentMember   // sorted by ID
	Lost      []plandoc.Member // the members that are given up, sorted by ID

	Merged *fsm.View // the base, merged with the evidence that it does not contain
	Report *fsm.MergeReport
	Heads  []Head // the base first, and then the evidence that it does not contain

	// BaseMembers lists the names and IDs of the members whose logs end at the base.
	BaseMembers []string

	// Known lists the positions of the evidence, the members and the cluster file, for [fsm.FirstPosition].
	Known []fsm.LogPosition

	// Sharing is the sharing with which the cluster continues, and KCV is the check value of its DKEK. Sharing is nil
	// if the cluster has no DKEK.
	Sharing *dkek.Plan
	KCV     dkek.KCV

	laterSharings []byte     // see [fsm.IncarnationTerms.Sharings]
	highestEpoch  uint64     // of any sharing in the evidence
	settled       []fsm.Head // of the merged states other than the base
	seen          []Head     // of all evidence that counts
	lines         []review.Line

	start func(fsm.IncarnationTerms) (*fsm.View, error) // turns Merged into the restored state
}

// State returns the validated state with which the cluster restarts. It takes the time, the position, the joining and
// lost nodes and the reason from terms, and sets the other fields from the evidence. The caller must check that the
// terms agree with r.Survivors, r.Lost and r.Known.
func (r *Result) State(terms fsm.IncarnationTerms) (*fsm.View, error) {
	terms.Epoch, terms.Sharings, terms.KCV, terms.Settled = r.highestEpoch, r.laterSharings, dkek.KCV{}, r.settled
	if len(r.laterSharings) > 0 && r.Sharing.IsRekey() { // any other dealing plan contains the check value
		terms.KCV = r.KCV
	}
	state, err := r.start(terms)
	if err != nil {
		return nil, err
	}
	if err := state.Validate(); err != nil {
		return nil, err
	}
	return state, nil
}

// ExplainDifference returns the error for a plan whose author has computed another state. author is the field Heads of
// the author's result. The error has a hint, and wraps a [*DifferenceError].
func (r *Result) ExplainDifference(author []Head) error {
	includes := func(heads []Head, h Head) bool {
		return slices.ContainsFunc(heads, func(other Head) bool { return other.Digest == h.Digest })
	}
	difference := &DifferenceError{}
	for _, h := range author {
		isAncestor := hasAuditHead(r.Merged, h) && h.Index < r.Heads[0].Index
		if !includes(r.seen, h) && !isAncestor {
			difference.AuthorOnly = append(difference.AuthorOnly, h)
		}
	}
	for _, h := range r.Heads {
		// Without the author's state, only its position suggests that it contains this one.
		isSuperseded := slices.ContainsFunc(difference.AuthorOnly, func(other Head) bool {
			return laterOf(h.Position, other.Position) != h.Position
		})
		if !includes(author, h) && !isSuperseded {
			difference.CallerOnly = append(difference.CallerOnly, h)
		}
	}
	return withHint(difference)
}
