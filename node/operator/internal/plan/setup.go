package plan

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Init is the step that creates a cluster whose only member is one prepared node.
type Init plandoc.Init

// Describe implements [Terms]. It checks that the step starts a plan for a new cluster.
func (s *Init) Describe(step *Step) (Facts, error) {
	member, memberErr := step.Plan.Member(s.Node)
	facts := s.facts(step.Operators, member.Name)
	clusterExists := step.Plan.Doc.Cluster != ""
	if step.Index > 0 || clusterExists {
		return facts, errors.New("malformed plan: " +
			"a cluster can be created only by the first step of a plan for a new cluster")
	}
	if err := fsm.ValidateName(s.Name); err != nil {
		return facts, err
	}
	return facts, memberErr
}

// facts describes the new cluster's operators and policy to the approvers.
func (s *Init) facts(set fsm.OperatorSet, memberName string) Facts {
	facts := Facts{Evidence: ByCaller, Text: fmt.Sprintf("create the cluster %s on %s", s.Name, memberName)}
	for _, o := range set.Operators {
		facts.Details = append(facts.Details, fmt.Sprintf("operator %s, key %s", o.Name, o.Fingerprint()))
	}
	control := fmt.Sprintf("%d of %d must approve each ceremony", set.Approvals, len(set.Operators))
	if s.DualControl && set.Approvals > 1 {
		control += ", and dual control is on"
	}
	facts.Details = append(facts.Details, control)
	if s.RequireAudit {
		facts.Details = append(facts.Details,
			"auditing is required: a node without a required audit sink refuses key operations")
	}
	if s.Policy != nil {
		facts.Details = append(facts.Details, "policy: "+describeInitialPolicy(*s.Policy))
	}
	if len(s.RebuiltFrom) > 0 {
		facts.Details = append(facts.Details, "no key can be used until the operators end the rebuild",
			"clients can be added with their existing tokens from cluster "+strings.Join(s.RebuiltFrom, ", "))
	}
	return facts
}

// describeInitialPolicy describes policy without the three settings for which [Init] has its own fields.
func describeInitialPolicy(policy api.Policy) string {
	policy.DualControl, policy.Rebuilding, policy.RequireAudit = nil, nil, nil
	return describe.Policy(policy)
}

// Create is the step that generates or imports the DKEK, deals a share to every member of the plan, and provisions
// their devices.
type Create struct {
	Threshold   int     `json:"threshold"`
	DualControl bool    `json:"dual_control"`   // whether the policy must have dual control
	From        *Source `json:"from,omitempty"` // if nil, the DKEK is generated
	// RequireAudit makes each approver check that the policy requires auditing.
	RequireAudit bool `json:"require_audit,omitempty"`
}

// Describe implements [Terms]. It checks the source of the DKEK, and that the threshold is a majority of the members.
// It also warns the approvers about each safeguard that the new cluster will not have.
func (s *Create) Describe(step *Step) (Facts, error) {
	holders := len(step.Plan.Doc.Members)
	verb := "generate"
	if s.From != nil {
		verb = "import"
	}
	facts := Facts{
		Text:         fmt.Sprintf("%s the DKEK, shared %d of %d, and provision the devices", verb, s.Threshold, holders),
		Irreversible: "the devices are initialised, which erases any DKEK on them",
		Ceremony:     fsm.CeremonyCreate, RequestFields: []string{"Plan"}, createsSharing: true, NewDKEK: true,
	}
	if step.Plan.hasStepOfKind("adopt") { // a card whose existing keys the cluster adopts is not initialised
		facts.Irreversible += ", except for cards that already hold keys under this DKEK"
	}
	if s.RequireAudit {
		facts.Details = []string{"each approver first checks that the policy requires auditing"}
	}
	facts.SeesDKEK = exposedHosts(step.Plan.Doc.Members)
	// A sole operator who creates an escrow has chosen to work alone, and the result lists what that survives.
	worksAlone := len(step.Operators.Operators) == 1 && step.Plan.hasStepOfKind("escrow")
	if s.Threshold == holders && !(worksAlone && holders == 1) {
		facts.Warnings = []string{"if a single node is lost, no device can be provisioned again without an escrow"}
	}
	var sourceErr error
	if s.From != nil {
		sourceErr = s.From.validateAndAddFacts(step, &facts)
		facts.Warnings = append(facts.Warnings,
			"existing files and devices with this DKEK can also unwrap future keys, so continue to protect them")
	} else if !step.Plan.hasStepOfKind("escrow") {
		facts.Warnings = append(facts.Warnings,
			"without an escrow, the keys cannot be restored from a backup if too many nodes are lost")
	}
	if !worksAlone && (!s.DualControl || step.Operators.Approvals < 2) {
		facts.Warnings = append(facts.Warnings, "one operator alone can add clients and nodes, and destroy keys; "+
			"to prevent that, use dual control with at least 2 approvals")
	}
	if s.Threshold <= holders/2 || s.Threshold > holders {
		return facts, fmt.Errorf("the threshold must be from %d to %d (a majority of the nodes), got %d",
			holders/2+1, holders, s.Threshold)
	}
	return facts, sourceErr
}

func (p *Plan) hasStepOfKind(kind string) bool {
	return slices.ContainsFunc(p.Doc.Steps, func(step plandoc.Step) bool { return step.Kind == kind })
}
