package api

import (
	"crypto/sha256"
	"encoding/hex"
	"time"
)

// These are the limits of a node's plan board. A plan is a signed list of steps that each approver reviews
// once. The board is an in-memory store through which operators and approvers exchange plans and progress
// reports.
const (
	// MaxPlan is the maximum size of a plan document in bytes.
	MaxPlan = 700 << 10
	// MaxPlansPerCaller is the number of plans for which a node retains the reports of one operator or
	// approver. A report on a further plan evicts an older report of the same caller, never that of another
	// caller.
	MaxPlansPerCaller = 8
	// MaxPlanApprovers is the maximum number of approver clients that one report can list.
	MaxPlanApprovers = 64
	// MaxPlanReport is the maximum size in bytes of a report's detail, and also of each signature.
	MaxPlanReport = 2048
	// PlanRetention is how long a node retains a report after it was last posted.
	PlanRetention = 7 * 24 * time.Hour
)

// PlanID returns the ID of a plan: the SHA-256 of its document, in hexadecimal.
func PlanID(document []byte) string {
	sum := sha256.Sum256(document)
	return hex.EncodeToString(sum[:])
}

// PlanState is the state of a plan, as reported by one operator or approver.
type PlanState string

// The values of PlanState.
const (
	PlanRunning   PlanState = "running"   // the caller's program is following the plan and signing its steps
	PlanStopped   PlanState = "stopped"   // the program exited before the plan was complete, and can be restarted
	PlanDone      PlanState = "done"      // all steps are done
	PlanCancelled PlanState = "cancelled" // the caller has cancelled the plan; their later reports do not change that
)

// PlanProgress is the progress of a plan, as reported by one operator or approver.
type PlanProgress struct {
	// State is "running", "stopped", "done" or "cancelled".
	State PlanState `json:"state"`
	// Done is the number of completed steps.
	Done int `json:"done"`
	// Detail describes what the caller is waiting for, or why the caller stopped or cancelled the plan.
	Detail string `json:"detail,omitempty"`
	// Signature is the caller's signed approval of the plan, or the signed cancellation if State is
	// "cancelled". Nodes do not verify it.
	Signature []byte `json:"signature,omitempty"`
	// RestoreSignature is the caller's signature of the restore with which the plan begins, if any. It is not verified
	// until the plan's author presents it to restore.stage.
	RestoreSignature []byte `json:"restore_signature,omitempty"`
}

// PlanPostRequest posts the caller's report on a plan to one node's plan board. It replaces the caller's
// previous report on that plan.
type PlanPostRequest struct {
	// ID is the SHA-256 of the document, in hexadecimal.
	ID string `json:"id"`
	// Document is the signed plan. If it is omitted and the node does not have the plan, the request fails with
	// the code "not_found". Only operators can add a plan.
	Document []byte `json:"document,omitempty"`
	// Approvers are the fingerprints of the approver clients that may see the plan. The list has no effect
	// unless the caller is an operator.
	Approvers []string `json:"approvers,omitempty"`
	PlanProgress
}

// PlanReport is what an operator or approver last posted about a plan.
type PlanReport struct {
	// Name is the name of the operator or approver.
	Name string `json:"name"`
	// Fingerprint is the fingerprint of that person's key.
	Fingerprint string `json:"fingerprint"`
	// AgeSeconds is the time since the node received the report.
	AgeSeconds int64 `json:"age_seconds"`
	PlanProgress
}

// PostedPlan is a plan on a node's plan board. The node has verified neither the document nor the reports.
type PostedPlan struct {
	// ID is the SHA-256 of the document, in hexadecimal.
	ID string `json:"id"`
	// Document is the signed plan. It is included only in the response to plan.show.
	Document []byte `json:"document,omitempty"`
	// Reports lists the latest report of each caller, sorted by name.
	Reports []PlanReport `json:"reports"`
}

// PostedPlans lists the plans on a node's plan board.
type PostedPlans struct {
	// Plans are sorted by ID.
	Plans []PostedPlan `json:"plans"`
}

// PlanQuery selects one plan.
type PlanQuery struct {
	// ID is the plan's ID or a unique prefix of it.
	ID string `query:"id"`
}
