package plan

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file defines the steps that change the members, their devices and their shares. Each type holds the terms
// (parameters) that the plan's author wrote, and identifies members by ID. Its Describe method validates the terms and
// derives the step's [Facts]: the texts that approvers review, the kind of ceremony, and RequestFields, which names the
// optional fields of [fsm.CeremonyRequest] that the ceremony may set.

// joinTokenSeconds is the lifetime of a join token. It is short, since the token is delivered as soon as it is created.
const joinTokenSeconds = 600

// Join is the step that creates a join token and delivers it to a prepared node.
type Join struct {
	Node string `json:"node"`
}

func (s *Join) Describe(step *Step) (Facts, error) {
	m, err := step.Plan.Member(s.Node)
	facts := Facts{Text: "let " + m.Name + " join", Ceremony: fsm.CeremonyPermit, RequestFields: []string{"Permit"}}
	if err != nil {
		return facts, err
	}
	if !m.Joins {
		return facts, fmt.Errorf("malformed plan: %s is not a new member, so it cannot join", m.Name)
	}
	return facts, nil
}

// TokenRequest returns the API request that creates the join token.
func (s *Join) TokenRequest(step *Step) api.TokenCreateRequest {
	m, _ := step.Plan.Member(s.Node) // Describe has validated the ID
	return api.TokenCreateRequest{Name: m.Name, ExpiresSeconds: joinTokenSeconds}
}

// Remove is the step that removes a member. It waits for the plan's approvals, unless the member was stolen. It never
// accepts the loss of a share that is still needed.
type Remove struct {
	Node string `json:"node"`
	// AcceptLoss permits the removal of the last working device that can hold a key, and of the last copy of a
	// quarantined key.
	AcceptLoss bool `json:"accept_loss,omitempty"`
}

func (s *Remove) Describe(step *Step) (Facts, error) {
	m, err := step.Plan.Member(s.Node)
	facts := Facts{Text: "remove member " + m.Name, Irreversible: m.Name + " is removed permanently"}
	if s.AcceptLoss {
		facts.Warnings = []string{m.Name + " is removed even if no other working device can hold its keys; " +
			"such keys are unusable until you add a suitable device"}
	}
	switch {
	case err != nil:
		return facts, err
	case m.Stolen: // implies m.Leaves
		facts.Text += ", and record its device as lost"
		facts.Unapproved = "the removal of the stolen member " + m.Name + " does not wait for approvals"
	case !m.Leaves:
		return facts, fmt.Errorf("malformed plan: the step removes member %s, which is not listed as leaving", m.Name)
	}
	return facts, nil
}

// AcceptsLoss reports whether a plan may remove the last working device of a key.
func (p *Plan) AcceptsLoss() bool {
	return slices.ContainsFunc(p.Steps, func(step *Step) bool {
		s, ok := step.Terms.(*Remove)
		return ok && s.AcceptLoss
	})
}

// Provision is the step that loads the current DKEK, and then the keys, into a member's blank device.
type Provision struct {
	Node string `json:"node"`
}

func (s *Provision) Describe(step *Step) (Facts, error) {
	target, err := step.Plan.StayingMembers(s.Node)
	return Facts{
		Text:     "load the DKEK and the keys into the device of " + describe.MemberNames(MemberEndpoints(target)),
		SeesDKEK: exposedHosts(target), Ceremony: fsm.CeremonyProvision,
	}, err
}

// exposedHosts returns the names of the hosts that could see the DKEK, given the members that receive enough shares to
// reconstruct it. That is all of them, even those with a card, which combines the shares internally. The host could
// copy the shares as it passes them on, and approvers cannot verify the claim that the device is a card.
func exposedHosts(members []plandoc.Member) (names []string) {
	for _, m := range members {
		names = append(names, m.Name)
	}
	return names
}

// ShareTerms are the terms of a step that deals shares.
type ShareTerms struct {
	Holders   []string `json:"holders"` // the IDs of the members that receive a share
	Threshold int      `json:"threshold"`
}

// facts validates the holders and the threshold, and returns the facts of a reshare whose summary starts with action.
func (s ShareTerms) facts(step *Step, action string) (Facts, error) {
	members, err := step.Plan.StayingMembers(s.Holders...)
	if err != nil {
		return Facts{}, err
	}
	if n := len(s.Holders); s.Threshold <= n/2 || s.Threshold > n {
		return Facts{}, fmt.Errorf("the threshold %d must be a majority of the %d share holders", s.Threshold, n)
	}
	holders := MemberEndpoints(members)
	facts := Facts{
		Text:     fmt.Sprintf("%s: any %d of %s", action, s.Threshold, describe.MemberNames(holders)),
		SeesDKEK: exposedHosts(members), Ceremony: fsm.CeremonyReshare,
		RequestFields: []string{"Plan"}, createsSharing: true,
	}
	for _, m := range step.Plan.Doc.Members {
		if !m.Leaves && !clusterfile.ContainsMember(holders, m.Endpoint) {
			facts.Warnings = append(facts.Warnings,
				"member "+m.Name+" gets no share, so it cannot help to reconstruct the DKEK")
		}
	}
	if s.Threshold == len(holders) {
		facts.Warnings = append(facts.Warnings, "every share will be needed to reconstruct the DKEK: add a node soon")
	}
	return facts, nil
}

// MatchesSharing reports whether the current sharing has the same holders and threshold as s.
func (s ShareTerms) MatchesSharing(current api.DKEK) bool {
	var holders []string
	for _, h := range current.Holders {
		holders = append(holders, h.Node)
	}
	return current.Threshold == s.Threshold && wire.SameSet(holders, s.Holders)
}

// Reshare is the step that deals new shares of the current DKEK.
type Reshare struct {
	ShareTerms
	From *Source `json:"from,omitempty"` // the files that supply the DKEK; if nil, the current shares do
}

func (s *Reshare) Describe(step *Step) (Facts, error) {
	facts, holdersErr := s.facts(step, "replace the shares of the DKEK")
	if s.From == nil {
		return facts, holdersErr
	}
	sourceErr := s.From.validateAndAddFacts(step, &facts)
	kcvErr := verify.Equal("DKEK", s.From.KCV, step.Plan.Doc.KCV) // the files must contain the cluster's DKEK
	return facts, cmp.Or(holdersErr, sourceErr, kcvErr)
}
