package operator

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
)

// joinTokenSeconds is short, since a token is delivered as soon as it is made.
const joinTokenSeconds = 600

// joinStep makes a join token, and gives it to a prepared node.
type joinStep struct {
	Node string `json:"node"`
}

func (s *joinStep) describe(at *planned) (stepFacts, error) {
	m, err := at.plan.member(s.Node)
	if err == nil && !m.Joins {
		err = fmt.Errorf("%s is not a new member", m.Name)
	}
	return stepFacts{text: "let " + m.Name + " join", ceremony: fsm.CeremonyChange, fields: []string{"Permit"}}, err
}

func (s *joinStep) tokenRequest(at *planned) api.TokenCreateRequest {
	m, _ := at.plan.member(s.Node)
	return api.TokenCreateRequest{Name: m.Name, ExpiresSeconds: joinTokenSeconds}
}

// removeStep removes a member. It never accepts the loss of a share that is needed.
type removeStep struct {
	Node string `json:"node"`
	// AcceptLoss permits the removal of the last working device that can hold a key.
	AcceptLoss bool `json:"accept_loss,omitempty"`
}

func (s *removeStep) describe(at *planned) (stepFacts, error) {
	m, err := at.plan.member(s.Node)
	facts := stepFacts{text: "remove member " + m.Name, final: m.Name + " is removed permanently"}
	if s.AcceptLoss {
		facts.warnings = []string{m.Name + " is removed even if no other working device can hold its keys"}
	}
	if m.Stolen {
		facts.text += ", and record its device as lost"
	} else if err == nil && !m.Leaves {
		err = fmt.Errorf("the plan does not say that %s leaves", m.Name)
	}
	return facts, err
}

// acceptsLoss reports whether a plan may remove the last working device of a key.
func (p *parsedPlan) acceptsLoss() bool {
	return slices.ContainsFunc(p.steps, func(at *planned) bool {
		s, ok := at.step.(*removeStep)
		return ok && s.AcceptLoss
	})
}

// provisionStep fills the blank device of a member with the DKEK in force.
type provisionStep struct {
	Node string `json:"node"`
}

func (s *provisionStep) describe(at *planned) (stepFacts, error) {
	target, err := at.plan.staying(s.Node)
	return stepFacts{
		text:     "load the DKEK and the keys into the device of " + describe.Names(endpointsOf(target)),
		seesDKEK: exposedHosts(target), ceremony: fsm.CeremonyProvision,
	}, err
}

// exposedHosts returns the names of members that are sent enough shares to rebuild the DKEK. A card is no exception:
// its host can keep the shares, and only the author and that host say that it is a card.
func exposedHosts(members []plandoc.Member) (names []string) {
	for _, m := range members {
		names = append(names, m.Name)
	}
	return names
}

// shareTerms are the terms of a step that deals shares.
type shareTerms struct {
	Holders   []string `json:"holders"`
	Threshold int      `json:"threshold"`
}

func (s shareTerms) facts(at *planned, what string) (stepFacts, error) {
	members, err := at.plan.staying(s.Holders...)
	if n := len(s.Holders); err != nil || s.Threshold <= n/2 || s.Threshold > n {
		return stepFacts{}, cmp.Or(err, fmt.Errorf("the threshold %d is no majority of %d holders", s.Threshold, n))
	}
	holders := endpointsOf(members)
	facts := stepFacts{
		text:     fmt.Sprintf("%s: any %d of %s", what, s.Threshold, describe.Names(holders)),
		seesDKEK: exposedHosts(members), ceremony: fsm.CeremonyReshare, fields: []string{"Plan"}, reshares: true,
	}
	for _, m := range at.plan.doc.Members {
		if !m.Leaves && !clusterfile.Has(holders, m.Endpoint) {
			facts.warnings = append(facts.warnings, "member "+m.Name+" gets no share")
		}
	}
	if s.Threshold == len(holders) {
		facts.warnings = append(facts.warnings, "every share is needed afterwards: add a node soon")
	}
	return facts, nil
}

func (s shareTerms) inForce(now api.DKEK) bool {
	var holders []string
	for _, h := range now.Holders {
		holders = append(holders, h.Node)
	}
	return now.Threshold == s.Threshold && sameSet(holders, s.Holders)
}

// reshareStep deals new shares of the DKEK in force.
type reshareStep struct{ shareTerms }

func (s *reshareStep) describe(at *planned) (stepFacts, error) {
	return s.facts(at, "replace the shares of the DKEK")
}
