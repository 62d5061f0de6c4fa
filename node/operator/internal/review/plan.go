package review

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// Step is one step of a plan, as an approver sees it. It mirrors operator.PlanStep.
type Step struct {
	Kind     string
	Text     string
	Details  []string
	Ceremony string   // the kind of ceremony that the step may need, or ""
	SeesDKEK []string // the hosts that see the DKEK, or pass enough shares of it to their devices
	Final    string   // describes what cannot be undone
	Pauses   string   // describes what is unavailable during the step
	Warnings []string
}

// AddField appends "name: after" to s.Details, or "name: before -> after" if the values differ. It does nothing
// if both are empty.
func (s *Step) AddField(name, before, after string) {
	if before != after {
		after = cmp.Or(before, "none") + " -> " + cmp.Or(after, "none")
	}
	if after != "" {
		s.Details = append(s.Details, api.OneLine(name+": "+after))
	}
}

// PlanSummary is the input of [ExplainPlan].
type PlanSummary struct {
	ID       string
	Doc      *plandoc.Document
	Author   string // the author's name
	Approved bool   // the caller has already approved the plan
	Steps    []Step
	Effects  []Line // how the plan changes the cluster's protections

	Unapproved []string // what the author's program does without waiting for the other operators
}

// ExplainPlan returns an overview of a plan. The caller must also show the individual steps to the approver.
func ExplainPlan(s *session.Session, p PlanSummary) []Line {
	x := &explainer{session: s}
	x.addRow("plan", p.ID)
	x.addRow("author", p.Author)
	if p.Doc.Reason != "" {
		x.addRow("reason", p.Doc.Reason)
	}
	x.warnOfLostDevices(p.Doc.NotLostSerials())
	x.addRow("valid until", words.Time(p.Doc.Deadline))
	// A plan that creates a cluster has no cluster ID, so nothing prevents its use on an existing cluster. Warn if the
	// approver's cluster file already names a cluster. Omit the warning if they have approved this plan before,
	// because that cluster may then be the one that the plan created.
	createsCluster := p.Doc.Cluster == ""
	if pinned := s.Trust.File.Cluster; createsCluster && pinned.ID != "" && !p.Approved {
		x.warn("the plan claims to create a new cluster, but its steps apply to your existing cluster " + pinned.Name +
			"; check with the other operators before you approve it")
	}
	x.explainPlanMembers(p.Doc.Members)
	x.explainRisks(p.Steps)
	for _, text := range p.Unapproved {
		x.addRow("at once", text)
	}
	for _, line := range p.Effects {
		x.add(line)
	}
	ceremonies := 0
	for _, step := range p.Steps {
		if step.Ceremony != "" {
			ceremonies++
		}
	}
	x.addRow("you sign", "the plan, and then at most "+words.Count(ceremonies, "ceremony", "ceremonies"))
	return x.lines
}

// explainRisks shows the combined risks of all steps, grouped by label and without duplicates.
func (x *explainer) explainRisks(steps []Step) {
	var hosts []string
	var risks []Line
	kinds := map[string]int{}
	for _, step := range steps {
		kinds[step.Kind]++
	}
	origins := map[Line][]string{}
	for i, step := range steps {
		first := len(risks)
		hosts = append(hosts, step.SeesDKEK...)
		risks = append(risks,
			Line{Label: "irreversible", Text: step.Final, Warning: true},
			Line{Label: "interruption", Text: step.Pauses})
		for _, text := range step.Warnings {
			risks = append(risks, Line{Label: "WARNING", Text: text, Warning: true})
		}
		if kinds[step.Kind] > 1 { // the risk's text may not identify the step
			for _, line := range risks[first:] {
				origins[line] = append(origins[line], fmt.Sprintf("step %d", i+1))
			}
		}
	}
	slices.Sort(hosts)
	x.addRow("sees the DKEK", cmp.Or(strings.Join(slices.Compact(hosts), ", "), "no host"))
	slices.SortStableFunc(risks, func(a, b Line) int { return cmp.Compare(a.Label, b.Label) })
	seen := map[Line]bool{}
	for _, line := range risks {
		if line.Text != "" && !seen[line] {
			seen[line] = true
			line.steps = strings.Join(origins[line], ", ")
			x.add(line)
		}
	}
}

// explainPlanMembers shows the members that are stolen, leaving or new, and those for which the plan names a device.
func (x *explainer) explainPlanMembers(members []plandoc.Member) {
	unaccepted := x.session.Trust.UnacceptedMembers() // listed by a node, but not yet confirmed by the approver
	for _, m := range members {
		text := fmt.Sprintf("%s at %s, key %s", m.Name, m.Address, m.Fingerprint)
		namesDevice := m.DeviceKind != "" || m.DeviceSerial != ""
		if namesDevice {
			text += strings.TrimRight(", device "+m.DeviceKind+" "+m.DeviceSerial, " ")
		}
		switch {
		case m.Stolen:
			x.add(Line{Label: "stolen", Text: text, Warning: true})
		case m.Leaves:
			x.add(Line{Label: "leaves", Text: text, Warning: true})
		case m.Joins || clusterfile.ContainsMember(unaccepted, m.Endpoint):
			text += ": compare this fingerprint with the one shown on that machine"
			x.add(Line{Label: "new member", Text: text, Warning: true, newMember: describeNewMember(m)})
		case namesDevice:
			x.addRow("member", text)
		}
	}
}

// WarningLines converts each text to a warning line.
func WarningLines(texts []string) (lines []Line) {
	for _, text := range texts {
		lines = append(lines, Line{Label: "WARNING", Text: api.OneLine(text), Warning: true})
	}
	return lines
}
