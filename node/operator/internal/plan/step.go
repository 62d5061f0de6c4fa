package plan

import (
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
)

// stepKinds maps each kind of step to a nil pointer of the type into which its JSON terms are decoded.
var stepKinds = map[string]Terms{
	// Set-up.
	plandoc.KindInit: (*Init)(nil),
	"join":           (*Join)(nil),
	"create":         (*Create)(nil),
	"escrow":         (*Escrow)(nil),

	"restore": (*Restore)(nil),

	// Only in stored plans.
	"import": (*Import)(nil),
	"resume": (*Resume)(nil),

	// Moving keys from and to cards.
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

	// Operators.
	"operators": (*OperatorChange)(nil),
}

// EmptyTerms returns new, empty terms of every kind of step, by the name of the kind.
func EmptyTerms() map[string]Terms {
	all := map[string]Terms{}
	for kind, prototype := range stepKinds {
		all[kind] = newTerms(prototype)
	}
	return all
}

// newTerms allocates empty terms of the same type as prototype, which is an entry of stepKinds.
func newTerms(prototype Terms) Terms {
	return reflect.New(reflect.TypeOf(prototype).Elem()).Interface().(Terms)
}

// Terms holds the parameters of one step, as written by the author, the operator who created the plan. A step has at
// most one ceremony.
type Terms interface {
	// Describe checks the terms, which an untrusted author wrote, and derives the facts from them. All steps of the
	// plan are decoded by then, and the earlier ones have their facts.
	Describe(step *Step) (Facts, error)
	// project applies the step's effect to a forecast of the cluster's protections. See protections.go.
	project(p stepProjection)
}

// governingStep is implemented by the terms of steps that change the operators or the policy.
type governingStep interface {
	// OperatorsAfter returns the operator set after the step. The caller increments the set's number.
	OperatorsAfter(before fsm.OperatorSet) fsm.OperatorSet
}

// Facts holds what is derived from a step's terms: the texts for the review, and the properties that control how
// the step is approved and run.
type Facts struct {
	Text         string   // a summary, such as "remove member b"
	Details      []string // the remaining terms, with full fingerprints
	SeesDKEK     []string // the names of the hosts that see the DKEK
	Irreversible string   // what cannot be undone
	Pauses       string   // what is temporarily unavailable
	Unapproved   string   // what the step does without waiting for the other operators
	Warnings     []string
	Headline     string // what an approver must know before reading the plan

	Ceremony       fsm.CeremonyKind // 0 if the step never needs approvals
	RequestFields  []string         // the optional fields of fsm.CeremonyRequest that the step's ceremony may set
	Approvers      []string         // fingerprints of the approver clients who may have to sign
	createsSharing bool             // whether the step creates a new sharing
	NewDKEK        bool             // whether that sharing is of a new DKEK

	// Group, if set, lets adjacent steps with the same group run concurrently and in any order.
	Group    string
	Evidence Evidence
}

// Evidence specifies how the completion of a step is verified.
type Evidence int

const (
	// ByMajority means that a majority of the members must report the result.
	ByMajority Evidence = iota
	// ByCaller means that whoever runs the plan checks the result, without requiring a majority.
	ByCaller
	// ByAuthor means that only the author can check the result, such as a file on the author's machine. Other
	// operators skip the step, or wait for the author if it is the plan's last step.
	ByAuthor
)

// WaitingError means that a step must be retried later. Its message states who has to do what.
type WaitingError string

func (w WaitingError) Error() string { return string(w) }

// Step is one step of a plan, with its position and the state that the earlier steps leave behind.
type Step struct {
	Terms
	Facts
	Plan       *Plan
	Index      int
	GroupStart int // the index of the first step of its group

	Operators       fsm.OperatorSet // the operators who approve the step, without the cluster's ID
	AfterNewSharing bool            // an earlier step deals a sharing
	AfterNewDKEK    bool            // an earlier step generates or imports a new DKEK
}

func (step *Step) String() string {
	return fmt.Sprintf("step %d of %d (%s)", step.Index+1, len(step.Plan.Steps), api.OneLine(step.Text))
}

// EncodeStep encodes terms as a step of a plan document.
func EncodeStep(s Terms) (plandoc.Step, error) {
	for kind, prototype := range stepKinds {
		if reflect.TypeOf(prototype) == reflect.TypeOf(s) {
			terms, err := json.Marshal(s)
			return plandoc.Step{Kind: kind, Terms: terms}, err
		}
	}
	return plandoc.Step{}, fmt.Errorf("internal error: unknown step type %T", s)
}

// StepTTL is the longest time for which the ceremony of a step is open.
const StepTTL = 12 * time.Hour

// CeremonyTerms returns the terms of the step's ceremony at command version [fsm.PlainReasonSince].
//
// The reason begins with a marker that names the plan and the step. It is the same at every command version, so that
// an open ceremony still matches its step after an upgrade. The ceremony expires a minute before the plan's deadline,
// but lasts at least a minute and at most [StepTTL].
func (step *Step) CeremonyTerms() api.CeremonyTerms {
	doc, ref := step.Plan.Doc, api.StepRef{Plan: step.Plan.ID, Number: step.Index + 1}
	lifetime := max(min(time.Until(doc.Deadline)-time.Minute, StepTTL), time.Minute)
	return api.CeremonyTerms{
		Reason: marker.WithStep(ref.Plan, ref.Number, doc.Reason), ExpiresSeconds: int64(lifetime / time.Second),
		NotLost: doc.NotLostSerials(), PlanStep: ref,
	}
}

// StepForRequest returns the step that a ceremony request identifies, or nil if it identifies no step of this plan.
func (p *Plan) StepForRequest(req *fsm.CeremonyRequest) *Step {
	ref := req.PlanStep()
	if req.Kind == fsm.CeremonyPermit && ref == (fsm.StepRef{}) {
		// A node opens a permit in response to the change itself, whose request has a reason but no step. The marker
		// only selects the step with which the gate compares the permit.
		ref.Plan, ref.Number, _ = marker.ParseStep(req.Reason)
	}
	if ref.Number < 1 || ref.Number > len(p.Steps) || !strings.HasPrefix(p.ID, ref.Plan) {
		return nil
	}
	return p.Steps[ref.Number-1]
}

// StepForListed is like [Plan.StepForRequest], but relies on a node's unsigned description of the ceremony.
func (p *Plan) StepForListed(c api.Ceremony) *Step {
	req := &fsm.CeremonyRequest{
		Format: cmp.Or(c.Format, fsm.CeremonyRequestFormat), // a node of 0.8.0 omits the format
		Reason: c.Reason, Step: fsm.StepRef(c.PlanStep),
	}
	if c.Kind == fsm.CeremonyPermit.String() {
		req.Kind = fsm.CeremonyPermit
	}
	return p.StepForRequest(req)
}

// FindTerms returns the terms of the first step whose terms have the type T, or nil if there is none.
func FindTerms[T Terms](steps []*Step) (none T) {
	for _, step := range steps {
		if s, ok := step.Terms.(T); ok {
			return s
		}
	}
	return none
}
