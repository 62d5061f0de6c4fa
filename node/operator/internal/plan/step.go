package plan

import (
	"encoding/json"
	"fmt"
	"reflect"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// stepKinds has a nil pointer of the type of each kind of step. The JSON of that type is the terms of the step.
var stepKinds = map[string]Terms{
	// Set-up.
	plandoc.KindInit: (*Init)(nil),
	"join":           (*Join)(nil),
	"create":         (*Create)(nil),
	"escrow":         (*Escrow)(nil),

	// Rebuild.
	"import": (*Import)(nil),
	"resume": (*Resume)(nil),

	// Keys from and for cards.
	"adopt":  (*Adopt)(nil),
	"export": (*Export)(nil),

	// Members, devices and shares.
	"remove":    (*Remove)(nil),
	"provision": (*Provision)(nil),
	"reshare":   (*Reshare)(nil),
	"deal":      (*Deal)(nil),
	"rewrap":    (*Rewrap)(nil),
	"refill":    (*Refill)(nil),
	"drop":      (*Drop)(nil),
	"retire":    (*Retire)(nil),
	"backup":    (*Backup)(nil),

	// Policy, clients and keys.
	"policy": (*PolicyChange)(nil),
	"client": (*ClientChange)(nil),
	"key":    (*KeyChange)(nil),
	"rule":   (*RuleChange)(nil),
}

// EmptyTerms returns new, empty terms of every kind of step, by the name of the kind.
func EmptyTerms() map[string]Terms {
	all := map[string]Terms{}
	for kind, prototype := range stepKinds {
		all[kind] = reflect.New(reflect.TypeOf(prototype).Elem()).Interface().(Terms)
	}
	return all
}

// Terms is what the author has written for one step. A step has at most one ceremony.
type Terms interface {
	// Describe checks the terms, which an untrusted author wrote, and derives the facts from them. All steps of the
	// plan are decoded by then, and the earlier ones have their facts.
	Describe(step *Step) (Facts, error)
	// project states what the step does to the protections. All kinds have it in protections.go.
	project(p stepProjection)
}

// governingStep changes the operators or the policy.
type governingStep interface {
	// OperatorsAfter returns the operators and the approvals afterwards. The caller raises the number of the set.
	OperatorsAfter(before fsm.OperatorSet) fsm.OperatorSet
}

// Facts is what follows from the terms of a step.
type Facts struct {
	Text     string   // what happens: "remove member b"
	Details  []string // the remaining terms, with whole fingerprints
	SeesDKEK []string // the names of the hosts that see the DKEK
	Final    string   // what cannot be undone
	Pauses   string   // what does not work meanwhile
	Warnings []string
	Headline string // what an approver must know before reading the plan

	Ceremony  fsm.CeremonyKind // 0 if the step never needs approvals
	Fields    []string         // the fields of fsm.CeremonyRequest, by name, that the gate compares
	Approvers []string         // fingerprints of the approver clients who may have to sign
	Answers   []session.Topic  // questions of the verb that the review has answered
	reshares  bool             // a new sharing is in force afterwards
	NewDKEK   bool             // that sharing is of a new DKEK

	// Group, if set, lets adjacent steps with the same group run in any order, and together.
	Group    string
	Evidence Evidence
}

// Evidence says how the end of a step is established.
type Evidence int

const (
	ByMajority Evidence = iota // a majority of the members shows the result
	ByCaller                   // the caller checks it once, without a majority
	ByAuthor                   // only the author can see it; the others skip it unless it is last
)

// WaitingError is the error of a step that must be tried again later. Its text says who has to do what.
type WaitingError string

func (w WaitingError) Error() string { return string(w) }

// Step is a step at its place in a plan.
type Step struct {
	Terms
	Facts
	Plan       *Plan
	Index      int
	GroupStart int // the index of the first step of its group

	Operators       fsm.OperatorSet // who approves it; without the cluster's ID
	AfterNewSharing bool            // an earlier step deals a sharing
	AfterNewDKEK    bool            // an earlier step generates a DKEK
}

func (step *Step) String() string {
	return fmt.Sprintf("step %d of %d (%s)", step.Index+1, len(step.Plan.Steps), api.OneLine(step.Text))
}

func EncodeStep(s Terms) (plandoc.Step, error) {
	for kind, prototype := range stepKinds {
		if reflect.TypeOf(prototype) == reflect.TypeOf(s) {
			terms, err := json.Marshal(s)
			return plandoc.Step{Kind: kind, Terms: terms}, err
		}
	}
	return plandoc.Step{}, fmt.Errorf("%T is not in the table of steps", s)
}

// StepTTL is the longest time for which the ceremony of a step is open.
const StepTTL = 12 * time.Hour

// CeremonyTerms returns the terms for the ceremony of a step. Its reason names the plan and the step.
func (step *Step) CeremonyTerms() api.CeremonyTerms {
	reason := marker.WithStep(step.Plan.ID, step.Index+1, step.Plan.Doc.Reason)
	lifetime := max(min(time.Until(step.Plan.Doc.Deadline)-time.Minute, StepTTL), time.Minute)
	return api.CeremonyTerms{Reason: reason, ExpiresSeconds: int64(lifetime / time.Second)}
}

// StepForReason returns the step that the reason of a ceremony names, or nil.
func (p *Plan) StepForReason(reason string) *Step {
	if id, n, ok := marker.ParseStep(reason); ok && id == p.ID[:32] && n <= len(p.Steps) {
		return p.Steps[n-1]
	}
	return nil
}
