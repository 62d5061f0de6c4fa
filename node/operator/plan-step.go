package operator

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
)

// stepKinds has a nil pointer of the type of each kind of step. The JSON of that type is the terms of the step.
var stepKinds = map[string]step{
	// Set-up.
	plandoc.KindInit: (*initStep)(nil),
	"join":           (*joinStep)(nil),
	"create":         (*createStep)(nil),
	"escrow":         (*escrowStep)(nil),

	// Members, devices and shares.
	"remove":    (*removeStep)(nil),
	"provision": (*provisionStep)(nil),
	"reshare":   (*reshareStep)(nil),
	"deal":      (*dealStep)(nil),
	"rewrap":    (*rewrapStep)(nil),
	"refill":    (*refillStep)(nil),
	"drop":      (*dropStep)(nil),
	"retire":    (*retireStep)(nil),
	"backup":    (*backupStep)(nil),

	// Policy, clients and keys.
	"policy": (*policyStep)(nil),
	"client": (*clientStep)(nil),
	"key":    (*keyStep)(nil),
	"rule":   (*ruleStep)(nil),
}

// emptySteps returns new, empty terms of every kind of step, by the name of the kind.
func emptySteps() map[string]step {
	all := map[string]step{}
	for kind, row := range stepKinds {
		all[kind] = reflect.New(reflect.TypeOf(row).Elem()).Interface().(step)
	}
	return all
}

// step is what the author has written for one step. A step has at most one ceremony.
type step interface {
	// describe checks the terms, which an untrusted author wrote, and derives the facts from them. All steps of the
	// plan are decoded by then, and the earlier ones have their facts.
	describe(at *planned) (stepFacts, error)
	// project states what the step does to the protections. All kinds have it in protections.go.
	project(p projecting)
}

// governingStep changes the operators or the policy.
type governingStep interface {
	// operatorsAfter returns the operators and the approvals afterwards. The caller raises the number of the set.
	operatorsAfter(before fsm.OperatorSet) fsm.OperatorSet
}

// stepFacts is what follows from the terms of a step.
type stepFacts struct {
	text     string   // what happens: "remove member b"
	details  []string // the remaining terms, with whole fingerprints
	seesDKEK []string // the names of the hosts that see the DKEK
	final    string   // what cannot be undone
	pauses   string   // what does not work meanwhile
	warnings []string

	ceremony  fsm.CeremonyKind // 0 if the step never needs approvals
	fields    []string         // the fields of fsm.Open, by name, that the gate's checkStep compares
	approvers []string         // fingerprints of the approver clients who may have to sign
	answers   []Topic          // questions of the verb that the review has answered
	reshares  bool             // a new sharing is in force afterwards
	newDKEK   bool             // that sharing is of a new DKEK

	// group, if set, lets adjacent steps with the same group run in any order, and together.
	group    string
	evidence evidence
}

// evidence says how the end of a step is established.
type evidence int

const (
	byMajority evidence = iota // done is true at a majority of the members
	byCaller                   // done is called once, for no member in particular
	byAuthor                   // byCaller or a successful do, for the author; the others skip it unless it is last
)

// stepWaits is the error of a do or guard that must be repeated later. Its text says who has to do what.
type stepWaits string

func (w stepWaits) Error() string { return string(w) }

// planned is a step at its place in a plan.
type planned struct {
	step
	stepFacts
	plan  *parsedPlan
	index int
	first int // the index of the first step of its group

	operators fsm.OperatorSet // who approves it; without the cluster's ID
	reshared  bool            // an earlier step deals a sharing
	rekeyed   bool            // an earlier step generates a DKEK
}

func (at *planned) String() string {
	return fmt.Sprintf("step %d of %d (%s)", at.index+1, len(at.plan.steps), api.OneLine(at.text))
}

func encodeStep(s step) (plandoc.Step, error) {
	for kind, row := range stepKinds {
		if reflect.TypeOf(row) == reflect.TypeOf(s) {
			terms, err := json.Marshal(s)
			return plandoc.Step{Kind: kind, Terms: terms}, err
		}
	}
	return plandoc.Step{}, fmt.Errorf("%T is not in the table of steps", s)
}

// stepLifetime is the longest time for which the ceremony of a step is open.
const stepLifetime = 12 * time.Hour

func (p *parsedPlan) reasonPrefix() string { return plandoc.ReasonPrefix + p.id[:32] + " step " }

// ceremonyTerms returns the terms for the ceremony of a step. Its reason names the plan and the step.
func (at *planned) ceremonyTerms() api.CeremonyTerms {
	reason := fmt.Sprintf("%s%d] %s", at.plan.reasonPrefix(), at.index+1, at.plan.doc.Reason)
	lifetime := max(min(time.Until(at.plan.doc.Deadline)-time.Minute, stepLifetime), time.Minute)
	return api.CeremonyTerms{Reason: strings.TrimSpace(reason), ExpiresSeconds: int64(lifetime / time.Second)}
}

// stepNamedBy returns the step that the reason of a ceremony names, or nil.
func (p *parsedPlan) stepNamedBy(reason string) *planned {
	rest, ok := strings.CutPrefix(reason, p.reasonPrefix())
	number, _, _ := strings.Cut(rest, "]")
	if n, err := strconv.Atoi(number); ok && err == nil && n >= 1 && n <= len(p.steps) {
		return p.steps[n-1]
	}
	return nil
}
