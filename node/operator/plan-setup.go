package operator

import (
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
)

// initStep makes a cluster of one prepared node.
type initStep plandoc.Init

func (s *initStep) describe(at *planned) (stepFacts, error) {
	m, err := at.plan.member(s.Node)
	if at.index > 0 || at.plan.doc.Cluster != "" {
		err = errors.New("only the first step of a plan for a new cluster can begin it")
	} else if wrong := fsm.CheckName(s.Name); wrong != nil {
		err = wrong
	}
	set := at.operators
	facts := stepFacts{evidence: byCaller, text: fmt.Sprintf("begin the cluster %s at %s", s.Name, m.Name)}
	for _, o := range set.Operators {
		facts.details = append(facts.details, fmt.Sprintf("operator %s, key %s", o.Name, o.Fingerprint()))
	}
	control := fmt.Sprintf("%d of %d must approve each ceremony", set.Approvals, len(set.Operators))
	if s.DualControl && set.Approvals > 1 {
		control += ", and dual control is on"
	}
	facts.details = append(facts.details, control)
	return facts, err
}

// createStep generates the DKEK, and gives every member of the plan a share and a provisioned device.
type createStep struct {
	Threshold   int  `json:"threshold"`
	DualControl bool `json:"dual_control"` // the policy must have it
}

func (s *createStep) describe(at *planned) (stepFacts, error) {
	n := len(at.plan.doc.Members)
	facts := stepFacts{
		text:     fmt.Sprintf("generate the DKEK, shared %d of %d, and provision the devices", s.Threshold, n),
		final:    "the devices are initialised, which erases a DKEK that is on them",
		ceremony: fsm.CeremonyCreate, fields: []string{"Plan"}, reshares: true, newDKEK: true,
	}
	for _, m := range at.plan.doc.Members {
		facts.seesDKEK = append(facts.seesDKEK, m.Name)
	}
	if s.Threshold == n {
		facts.warnings = []string{"after the loss of one node, only an escrow can provision a device again"}
	}
	if !slices.ContainsFunc(at.plan.doc.Steps, func(s plandoc.Step) bool { return s.Kind == "escrow" }) {
		facts.warnings = append(facts.warnings, "without an escrow, no backup helps once too many nodes are lost")
	}
	if !s.DualControl || at.operators.Approvals < 2 {
		facts.warnings = append(facts.warnings, "one operator alone can add clients and nodes, and destroy keys")
	}
	if s.Threshold <= n/2 || s.Threshold > n {
		return facts, fmt.Errorf("the threshold must be from %d to %d", n/2+1, n)
	}
	return facts, nil
}
