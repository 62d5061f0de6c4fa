package plan

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// ExplainRebuildBriefly is like [Plan.ExplainSteps], with shorter details for the steps that every rebuild has. It
// omits the digests that identify the backup and the escrow, so it suits only a caller whose program has compared the
// plan with their own files. Everything that grants access remains: people, keys, hosts, policy, clients and rules.
func (p *Plan) ExplainRebuildBriefly() []review.Step {
	steps := p.ExplainSteps()
	for i, step := range p.Steps {
		switch s := step.Terms.(type) {
		case *Init:
			steps[i].Details = s.briefDetails(step)
		case *Create:
			if s.From != nil && len(s.From.People) > 0 {
				steps[i].Details = []string{s.From.describeBriefly(p)}
			}
		case *Import:
			steps[i].Details = nil
		case *ClientChange:
			if s.Auth != api.AuthLogin { // a login's claims are free text, which must not pass for another field
				steps[i].Text, steps[i].Details = steps[i].Text+"; "+strings.Join(steps[i].Details, "; "), nil
			}
		case *Resume:
			steps[i].Details = []string{describe.Policy(s.Policy)}
		case *Escrow:
			recipients, handling := step.Details[:len(s.People)], step.Details[len(s.People):]
			steps[i].Details = append(slices.Clone(recipients), strings.Join(handling, "; "))
		}
	}
	return steps
}

// briefDetails describes the new cluster's operators. It omits the initial policy if the rebuild ends with the same.
func (s *Init) briefDetails(step *Step) []string {
	set := step.Operators
	control := fmt.Sprintf("%d of these operators must approve each ceremony", set.Approvals)
	if s.DualControl && set.Approvals > 1 {
		control += ", with dual control"
	}
	details := []string{control + ":"}
	for _, o := range set.Operators {
		details = append(details, fmt.Sprintf("%s %s", o.Name, o.Fingerprint()))
	}
	if s.RequireAudit {
		details = append(details, "auditing is required")
	}
	if resume := FindTerms[*Resume](step.Plan.Steps); s.Policy != nil {
		initial := describeInitialPolicy(*s.Policy)
		if resume == nil || initial != describeInitialPolicy(resume.Policy) {
			details = append(details, "policy: "+initial)
		}
	}
	if len(s.RebuiltFrom) > 0 {
		details = append(details, "accepts client tokens of cluster "+strings.Join(s.RebuiltFrom, ", "))
	}
	return details
}

// describeBriefly states whose escrow files yield which DKEK, and where they are entered.
func (s *Source) describeBriefly(p *Plan) string {
	var hosts []string
	for _, part := range s.At {
		m, _ := p.Member(part.Node) // Describe has validated the ID
		for range part.Files {
			hosts = append(hosts, m.Name)
		}
	}
	return fmt.Sprintf("KCV %s, from the files of %s, entered at %s",
		s.KCV, strings.Join(s.People, ", "), strings.Join(hosts, ", "))
}
