package operator

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
)

// parsedPlan is a document with its decoded steps. It depends on nothing but the bytes that approvers sign.
type parsedPlan struct {
	id      string // the SHA-256 of the content, in hexadecimal
	content []byte
	doc     *plandoc.Document
	steps   []*planned
	sets    []fsm.OperatorSet // at the start and after each change, without the cluster's ID
}

func parsePlan(content []byte) (*parsedPlan, error) {
	doc, err := plandoc.Parse(content)
	if err != nil {
		return nil, invalidError{err}
	}
	p := &parsedPlan{id: api.PlanID(content), content: content, doc: doc, sets: []fsm.OperatorSet{plainSet(doc.Operators)}}
	if err := p.sets[0].Validate(); err != nil {
		return nil, invalid("the operators of the plan: %w", err)
	}
	return p, p.readSteps()
}

// readSteps decodes and describes the steps of the document.
func (p *parsedPlan) readSteps() (err error) {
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

// plainSet returns an operator set without the cluster's ID, which a plan for a new cluster cannot know.
func plainSet(wire api.OperatorSet) fsm.OperatorSet {
	return trust.MakeSet(dkek.ClusterID{}, max(wire.Number, 1), wire.Approvals, wire.Operators)
}

func endpointsOf(members []plandoc.Member) (all []api.Endpoint) {
	for _, m := range members {
		all = append(all, m.Endpoint)
	}
	return all
}

// member returns the member of the plan that has this ID.
func (p *parsedPlan) member(id string) (plandoc.Member, error) {
	for _, m := range p.doc.Members {
		if m.ID == id {
			return m, nil
		}
	}
	return plandoc.Member{}, fmt.Errorf("node %.40q is not in the plan", id)
}

// staying returns the members with these IDs, which must be distinct and must not leave.
func (p *parsedPlan) staying(ids ...string) (members []plandoc.Member, _ error) {
	for _, id := range ids {
		m, err := p.member(id)
		if err != nil || m.Leaves || slices.Contains(members, m) {
			return nil, cmp.Or(err, fmt.Errorf("%s is named twice, or leaves", m.Name))
		}
		members = append(members, m)
	}
	return members, nil
}

// approverClients returns the fingerprints of the clients who may have to sign a step.
func (p *parsedPlan) approverClients() (all []string) {
	for _, at := range p.steps {
		all = append(all, at.approvers...)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

func (p *parsedPlan) explainSteps() []stepReview {
	clean := func(texts []string) (lines []string) {
		for _, text := range texts {
			lines = append(lines, api.OneLine(text))
		}
		return lines
	}
	steps := make([]stepReview, len(p.steps))
	for i, at := range p.steps {
		steps[i] = stepReview{
			Kind: p.doc.Steps[i].Kind, Text: api.OneLine(at.text), Details: clean(at.details),
			SeesDKEK: clean(at.seesDKEK), Final: api.OneLine(at.final), Pauses: api.OneLine(at.pauses),
			Warnings: clean(at.warnings),
		}
		if at.ceremony != 0 {
			steps[i].Ceremony = at.ceremony.String()
		}
	}
	return steps
}
