package operator

import (
	"context"
	"encoding/json"
	"fmt"
	"reflect"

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
	"policy": (*PolicyChange)(nil),
	"client": (*ClientChange)(nil),
	"key":    (*KeyChange)(nil),
	"rule":   (*RuleChange)(nil),
}

// step is one step of a plan. It has at most one ceremony.
type step interface {
	// describe checks the terms, which an untrusted author wrote, and derives the facts from them. All steps of the
	// plan are decoded by then, and the earlier ones have their facts.
	describe(at *planned) (stepFacts, error)
	// done reports whether the state shows the result. It must stay true while later steps are carried out. Requests
	// under ctx go to the one member that v stands for.
	done(ctx context.Context, v *planView, at *planned) (bool, error)
	// do carries the step out for the author, and does not wait for approvals. It returns the ceremony to wait for, if
	// any. It is called again after an interruption, after a [stepWaits], and after the ceremony is approved that the
	// Pending of its error names. ctx has the terms for [SendGuarded]; other verbs need [planned.ceremonyTerms].
	do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error)
	// project states what the step does to the protections. All kinds have it in plan_protections.go.
	project(p projecting)
}

// ceremonyStep is a step that may need approvals.
type ceremonyStep interface {
	// permits compares an Open with the terms: its recipients, and each of [stepFacts].fields. The gate has checked
	// the kind and all other fields: see openChecks.
	permits(r *planRun, at *planned, o *fsm.Open) error
}

// guardedStep has checks of the state or of local files, which each approver repeats before signing.
type guardedStep interface {
	guard(ctx context.Context, r *planRun, at *planned, o *fsm.Open) error
}

// attendedStep has work for everybody who follows the plan, the author included.
type attendedStep interface {
	// attend is called repeatedly while the step is the first that is not done, and once more when it is done.
	attend(ctx context.Context, r *planRun, at *planned) error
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
	fields    []string         // the fields of fsm.Open, by name, that permits compares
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
	plan  *Plan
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

// readSteps decodes and describes the steps of the document.
func (p *Plan) readSteps() (err error) {
	for i, encoded := range p.doc.Steps {
		row, ok := stepKinds[encoded.Kind]
		if !ok {
			return invalid("step %d has the unknown kind %.40q: it may be from a newer release", i+1, encoded.Kind)
		}
		s := reflect.New(reflect.TypeOf(row).Elem()).Interface().(step)
		if err := plandoc.Decode(encoded.Terms, s); err != nil {
			return invalid("step %d (%s): %w", i+1, encoded.Kind, err)
		}
		p.steps = append(p.steps, &planned{step: s, plan: p, index: i, first: i})
	}
	before := &planned{}
	for i, at := range p.steps {
		at.operators = p.sets[len(p.sets)-1]
		at.rekeyed = before.rekeyed || before.newDKEK
		at.reshared = before.reshared || before.reshares || at.rekeyed
		if at.stepFacts, err = at.describe(at); err != nil {
			return invalid("step %d (%s): %w", i+1, p.doc.Steps[i].Kind, err)
		}
		if at.group != "" && at.group == before.group {
			at.first = before.first
		}
		if s, ok := at.step.(governingStep); ok {
			next := s.operatorsAfter(at.operators)
			next.Number = at.operators.Number + 1
			p.sets = append(p.sets, next)
		}
		before = at
	}
	return nil
}
