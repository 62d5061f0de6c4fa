package plan

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// Restore is the step that replaces the state of the plan's remaining members, and so starts a new incarnation. Like
// [Init], it is a plan's first step, and the plan's incarnation, operators and sharing are those that it results in.
type Restore struct {
	// Statement is the encoded [fsm.RestoreStatement], which the approvers sign in place of a ceremony.
	Statement []byte `json:"statement"`
	// Heads identifies the author's evidence. It only serves to explain why an approver has computed another state.
	Heads []restore.Head `json:"heads"`
	// Reinstate and Stolen are the author's options of those names. They only serve to distinguish a repeated request
	// from a new one.
	Reinstate []string `json:"reinstate,omitempty"`
	Stolen    []string `json:"stolen,omitempty"`
	// BaseMembers is [restore.Result].BaseMembers, and serves the same purpose.
	BaseMembers []string `json:"base_members,omitempty"`
	// RekeyDue reports that the author has an escrow file of a DKEK that is later than all evidence.
	RekeyDue bool `json:"rekey_due,omitempty"`
	// NewCluster is the name of the cluster if the restore starts a new one, and is empty otherwise.
	NewCluster string `json:"new_cluster,omitempty"`
	// Hosted reports that the nodes use a host program's log. Absent then has the IDs of the members that stay although
	// they do not respond, and that will receive the state through that log.
	Hosted bool     `json:"hosted,omitempty"`
	Absent []string `json:"absent,omitempty"`
}

// RestoreTerms returns the terms of the first step if it is a restore, and otherwise nil.
func (p *Plan) RestoreTerms() *Restore {
	return FindTerms[*Restore](p.Steps[:min(1, len(p.Steps))])
}

// RemainingMembers returns the members that the plan does not remove.
func (p *Plan) RemainingMembers() []plandoc.Member {
	return slices.DeleteFunc(slices.Clone(p.Doc.Members), func(m plandoc.Member) bool { return m.Leaves })
}

// Describe implements [Terms]. It checks that the statement specifies what the review of the plan shows.
func (s *Restore) Describe(step *Step) (Facts, error) {
	facts := Facts{
		Text:         "restore the cluster on " + describe.MemberNames(MemberEndpoints(step.Plan.RemainingMembers())),
		Details:      []string{fmt.Sprintf("hash of the statement: %x", sha256.Sum256(s.Statement))},
		Irreversible: "the nodes' logs are replaced, and open ceremonies become void",
		Pauses:       "the nodes reopen, and serve no keys until they have elected a leader",
		Evidence:     ByCaller,
	}
	if s.Hosted {
		facts.Irreversible, facts.Pauses = "the nodes' state is replaced, and open ceremonies become void", ""
		facts.Details = append(facts.Details, "the state is sent through the host program's log")
	}
	lost := slices.DeleteFunc(slices.Clone(step.Plan.Doc.Members), func(m plandoc.Member) bool { return !m.Leaves })
	if len(lost) > 0 {
		facts.Headline = "these members are given up, and can never return: " +
			describe.MemberNames(MemberEndpoints(lost))
		facts.Warnings = []string{facts.Headline}
	}
	for _, id := range s.Absent {
		facts.Details = append(facts.Details, fmt.Sprintf("does not wait for the member %.32s", id))
	}
	if s.RekeyDue {
		facts.Warnings = append(facts.Warnings,
			"an escrow file shows that the restored DKEK was replaced, so no key can be generated until a rekey")
	}
	for _, head := range s.Heads {
		facts.Details = append(facts.Details, fmt.Sprintf("evidence: incarnation %d, entry %d, of %s, digest %.16s",
			head.Incarnation, head.Index, words.Time(head.Time), head.Digest))
	}
	if step.Index > 0 {
		return facts, errors.New("malformed plan: a restore must be the first step")
	}
	if s.NewCluster != "" {
		if err := s.describeNewCluster(step, &facts); err != nil {
			return facts, err
		}
	}
	statement, err := fsm.ParseRestoreStatement(s.Statement)
	if err != nil {
		return facts, err
	}
	if len(statement.Stolen) > 0 {
		facts.Warnings = append(facts.Warnings, "the stolen members' devices are recorded as lost; "+
			"afterwards, replace the DKEK and the keys as docs/repair/stolen.md describes")
	}
	facts.Details = append(facts.Details, fmt.Sprintf("incarnation %d starts at %s, with the state %s",
		statement.Incarnation, words.Time(time.UnixMilli(statement.Time)), statement.State))
	return facts, step.Plan.checkStatement(statement)
}

// checkStatement checks that a restore's statement has the plan's cluster, incarnation, reason and members, and does
// not outlast the plan.
func (p *Plan) checkStatement(statement *fsm.RestoreStatement) error {
	for _, node := range statement.Nodes {
		m, err := p.Member(node.ID.String())
		if err != nil {
			return err
		}
		if m.Leaves || m.Joins != node.Joins || m.Fingerprint != fsm.FingerprintOf(node.Public).String() {
			return fmt.Errorf("the restore and the plan differ in the key or the role of member %s", m.Name)
		}
	}
	isUnknownOrStays := func(id dkek.NodeID) bool { m, _ := p.Member(id.String()); return !m.Leaves }
	if slices.ContainsFunc(statement.Lost, isUnknownOrStays) {
		return errors.New("the restore gives up a node that the plan does not remove")
	}
	if time.UnixMilli(statement.Expires).After(p.Doc.Deadline) {
		return errors.New("the restore expires after the plan's deadline")
	}
	return cmp.Or(
		verify.Equal("number of members", len(statement.Nodes)+len(statement.Lost), len(p.Doc.Members)),
		verify.Equal("cluster", statement.Cluster.String(), p.Doc.Cluster),
		verify.Equal("incarnation", statement.Incarnation, p.Doc.Incarnation),
		verify.Equal("reason", statement.Reason, p.Doc.Reason),
	)
}

// project does nothing, because no status describes the cluster from which a restore starts.
func (*Restore) project(stepProjection) {}
