// Package plan parses a plan, validates its steps, and describes their effects to approvers.
//
// A plan is a list of steps that one operator, the author, writes, and that each approver reviews and signs once.
// Most steps run a ceremony, which is an operation that needs approvals. Many of them concern the DKEK (device key
// encryption key), under which the cluster's keys are wrapped, or a sharing, which is one division of the DKEK
// into shares.
//
// Start with [Parse]. Each [Step] has [Terms], which are the parameters that the author wrote, and [Facts], which
// this package derives from them. The author is not trusted, and Parse does not consult any node. Package engine
// runs the steps, and package gate checks each ceremony against its step.
package plan

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// Plan is a document with its decoded steps. It depends on nothing but the bytes that approvers sign.
type Plan struct {
	ID      string // the SHA-256 of the content, in hexadecimal
	Content []byte
	Doc     *plandoc.Document
	Steps   []*Step

	// OperatorSets holds the initial operator set, followed by the set after each step that changes the operators or
	// the policy. The cluster's ID is zero in all of them.
	OperatorSets []fsm.OperatorSet
}

// Parse decodes and validates the document of a plan.
func Parse(content []byte) (*Plan, error) {
	doc, err := plandoc.Parse(content)
	if err != nil {
		return nil, session.Invalidf("%w", err)
	}
	p := &Plan{ID: api.PlanID(content), Content: content, Doc: doc,
		OperatorSets: []fsm.OperatorSet{OperatorsWithoutClusterID(doc.Operators)}}
	if err := p.OperatorSets[0].Validate(); err != nil {
		return nil, session.Invalidf("invalid operators in the plan: %w", err)
	}
	return p, p.decodeSteps()
}

// decodeSteps fills p.Steps from the document, and derives their facts.
func (p *Plan) decodeSteps() error {
	for i, encoded := range p.Doc.Steps {
		prototype, ok := stepKinds[encoded.Kind]
		if !ok {
			return session.Invalidf("step %d has the unknown kind %.40q: it may be from a newer release; "+
				"use the same release as the plan's author",
				i+1, encoded.Kind)
		}
		terms := newTerms(prototype)
		if err := plandoc.DecodeCanonical(encoded.Terms, terms); err != nil {
			return session.Invalidf("step %d (%s): %w", i+1, encoded.Kind, err)
		}
		p.Steps = append(p.Steps, &Step{Terms: terms, Plan: p, Index: i, GroupStart: i})
	}
	// Several steps may change the same subject. Record in each of them the later ones that do.
	linkChanges(p.Steps)
	return p.describeSteps()
}

// describeSteps derives the facts of each step from its terms and from the steps before it. It also extends
// p.OperatorSets.
func (p *Plan) describeSteps() (err error) {
	previous := &Step{}
	for i, step := range p.Steps {
		step.Operators = p.OperatorSets[len(p.OperatorSets)-1]
		step.AfterNewDKEK = previous.AfterNewDKEK || previous.NewDKEK
		step.AfterNewSharing = previous.AfterNewSharing || previous.createsSharing || step.AfterNewDKEK
		step.Facts, err = step.Terms.Describe(step)
		if err != nil {
			return session.Invalidf("step %d (%s): %w", i+1, p.Doc.Steps[i].Kind, err)
		}
		// Adjacent steps with the same Group may run concurrently.
		if step.Group != "" && step.Group == previous.Group {
			step.GroupStart = previous.GroupStart
		}
		// A change of the operators or the policy creates the next operator set, which approves the later steps.
		if s, ok := step.Terms.(governingStep); ok {
			next := s.OperatorsAfter(step.Operators)
			next.Number = step.Operators.Number + 1
			p.OperatorSets = append(p.OperatorSets, next)
		}
		previous = step
	}
	return nil
}

// OperatorsWithoutClusterID converts an operator set from its API form. It leaves the cluster's ID zero, because a
// plan for a new cluster cannot know it. Sets are numbered from 1, which is also the default.
func OperatorsWithoutClusterID(wire api.OperatorSet) fsm.OperatorSet {
	return trust.NewOperatorSet(dkek.ClusterID{}, max(wire.Number, 1), wire.Approvals, wire.Operators)
}

// MemberEndpoints returns the endpoint of each member.
func MemberEndpoints(members []plandoc.Member) (all []api.Endpoint) {
	for _, m := range members {
		all = append(all, m.Endpoint)
	}
	return all
}

// WithoutLeavers returns a copy of members without those that the plan removes.
func WithoutLeavers(members []plandoc.Member) []plandoc.Member {
	return slices.DeleteFunc(slices.Clone(members), func(m plandoc.Member) bool { return m.Leaves })
}

// Member returns the member of the plan that has this ID.
func (p *Plan) Member(id string) (plandoc.Member, error) {
	for _, m := range p.Doc.Members {
		if m.ID == id {
			return m, nil
		}
	}
	return plandoc.Member{}, fmt.Errorf("node %.40q is not in the plan", id)
}

// StayingMembers returns the members with the given IDs. It returns an error if an ID is unknown or repeated, or if
// the plan removes that member.
func (p *Plan) StayingMembers(ids ...string) (members []plandoc.Member, _ error) {
	for _, id := range ids {
		m, err := p.Member(id)
		if err != nil {
			return nil, err
		}
		if m.Leaves || slices.Contains(members, m) {
			return nil, fmt.Errorf("member %s is listed twice, or is removed by the plan", m.Name)
		}
		members = append(members, m)
	}
	return members, nil
}

// ApproverClients returns the fingerprints of the clients who may have to sign a step.
func (p *Plan) ApproverClients() (all []string) {
	for _, step := range p.Steps {
		all = append(all, step.Approvers...)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// DescribeUnapproved describes, without duplicates, what the steps do without waiting for the other operators. It
// returns nil if one approval is enough, or if the plan creates a cluster, which first needs the approvals.
func (p *Plan) DescribeUnapproved() (texts []string) {
	if p.Doc.Operators.Approvals < 2 || p.Doc.Cluster == "" {
		return nil
	}
	for _, step := range p.Steps {
		if text := api.OneLine(step.Unapproved); text != "" && !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	return texts
}

// ExplainSteps returns the steps as approvers see them. It sanitises each text, since the author controls parts of it.
func (p *Plan) ExplainSteps() []review.Step {
	clean := func(texts []string) (lines []string) {
		for _, text := range texts {
			lines = append(lines, api.OneLine(text))
		}
		return lines
	}
	steps := make([]review.Step, len(p.Steps))
	for i, step := range p.Steps {
		steps[i] = review.Step{
			Kind: p.Doc.Steps[i].Kind, Text: api.OneLine(step.Text), Details: clean(step.Details),
			SeesDKEK: clean(step.SeesDKEK), Final: api.OneLine(step.Irreversible), Pauses: api.OneLine(step.Pauses),
			Warnings: clean(step.Warnings),
		}
		if step.Ceremony != 0 {
			steps[i].Ceremony = step.Ceremony.String()
		}
	}
	return steps
}
