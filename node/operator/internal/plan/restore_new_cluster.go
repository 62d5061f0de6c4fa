package plan

import (
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// RestoresNewCluster reports whether p begins with a restore that starts a new cluster.
func (p *Plan) RestoresNewCluster() bool {
	terms := p.RestoreTerms()
	return terms != nil && terms.NewCluster != ""
}

// describeNewCluster adapts the facts of a restore to one that starts a new cluster. It checks that the plan involves
// no existing member, so that an ordinary restore cannot pose as this harmless one.
func (s *Restore) describeNewCluster(step *Step, facts *Facts) error {
	doc := step.Plan.Doc
	facts.Text = fmt.Sprintf("restore the backups as the new cluster %s (ID %s) on %s",
		s.NewCluster, doc.Cluster, describe.MemberNames(MemberEndpoints(doc.Members)))
	facts.Irreversible, facts.Pauses = "", ""
	for _, o := range step.Operators.Operators {
		facts.Details = append(facts.Details, fmt.Sprintf("operator %s, key %s", o.Name, o.Fingerprint()))
	}
	facts.Details = append(facts.Details,
		fmt.Sprintf("%d of %d must approve each ceremony", step.Operators.Approvals, len(step.Operators.Operators)))
	if slices.ContainsFunc(doc.Members, func(m plandoc.Member) bool { return m.Leaves || !m.Joins }) {
		return errors.New("malformed plan: a new cluster must consist of blank nodes")
	}
	if err := fsm.ValidateName(s.NewCluster); err != nil { // a nil *fsm.Error would not be a nil error
		return err
	}
	return nil
}
