package api

import (
	"crypto/sha256"
	"encoding/hex"
	"time"
)

// Limits of the board on which a node keeps plans in memory.
const (
	// MaxPlan is the largest document of a plan, in bytes.
	MaxPlan = 700 << 10
	// MaxPlansPerCaller is for how many plans a node keeps the reports of one operator or approver. A report on one
	// more plan replaces an earlier report of the same caller, never that of another.
	MaxPlansPerCaller = 8
	// MaxPlanApprovers is the most approver clients that one report can name.
	MaxPlanApprovers = 64
	// MaxPlanReport is the longest detail and the longest signature of a report, in bytes.
	MaxPlanReport = 2048
	// PlanRetention is how long a node keeps a report that is not posted again.
	PlanRetention = 7 * 24 * time.Hour
)

// PlanID returns the ID of a plan: the SHA-256 of its document, in hexadecimal.
func PlanID(document []byte) string {
	sum := sha256.Sum256(document)
	return hex.EncodeToString(sum[:])
}

// PlanState is what one operator or approver reports of a plan.
type PlanState string

// The values of PlanState.
const (
	PlanRunning   PlanState = "running"   // the caller's program follows the plan, and signs its steps
	PlanStopped   PlanState = "stopped"   // the program has ended before the plan did, and can be started again
	PlanDone      PlanState = "done"      // all steps are done
	PlanCancelled PlanState = "cancelled" // the caller has cancelled the plan; their later reports do not change that
)

// PlanProgress is how far a plan is, according to one operator or approver.
type PlanProgress struct {
	// State is "running", "stopped", "done" or "cancelled".
	State PlanState `json:"state"`
	// Done is the number of steps that are done.
	Done int `json:"done"`
	// Detail says what the caller waits for, or why it has stopped or cancelled.
	Detail string `json:"detail,omitempty"`
	// Signature is the caller's approval of the plan, or with the state "cancelled" its cancellation.
	// Nodes do not verify it.
	Signature []byte `json:"signature,omitempty"`
}

// PlanPostRequest puts the caller's report about a plan on the board of one node. It replaces the caller's last one.
type PlanPostRequest struct {
	// ID is the SHA-256 of the document, in hexadecimal.
	ID string `json:"id"`
	// Document is the signed plan. It can be left out if the node has it; otherwise the answer is not_found.
	// Only operators can add a plan.
	Document []byte `json:"document,omitempty"`
	// Approvers are the fingerprints of the approver clients that may see the plan. Only an operator's list counts.
	Approvers []string `json:"approvers,omitempty"`
	PlanProgress
}

// PlanReport is what an operator or approver last posted about a plan.
type PlanReport struct {
	// Name of the operator or approver.
	Name string `json:"name"`
	// Fingerprint of their key.
	Fingerprint string `json:"fingerprint"`
	// AgeSeconds is how long ago the node got the report.
	AgeSeconds int64 `json:"age_seconds"`
	PlanProgress
}

// PostedPlan is a plan on the board of a node. The node has not read the document, and nothing here is verified.
type PostedPlan struct {
	// ID is the SHA-256 of the document, in hexadecimal.
	ID string `json:"id"`
	// Document is the signed plan. Only the answer to plan.show has it.
	Document []byte `json:"document,omitempty"`
	// Reports has the last report of each caller, by name.
	Reports []PlanReport `json:"reports"`
}

// PostedPlans is the board of a node.
type PostedPlans struct {
	// Plans are sorted by ID.
	Plans []PostedPlan `json:"plans"`
}

// PlanQuery asks for one plan.
type PlanQuery struct {
	// ID is the plan's ID or a unique prefix of it.
	ID string `query:"id"`
}
