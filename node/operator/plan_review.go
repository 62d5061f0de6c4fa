package operator

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// reviewPlan sets the exported fields of a plan from its document, the pins, the journal and some reports.
func (op *Operator) reviewPlan(p *Plan, own string, reports []api.PlanReport) error {
	j, doc := op.journalOf(own, p.id), p.doc
	approval, approvalErr := readRecord[api.PlanReport](j, recordApproval)
	cancel, cancelErr := readRecord[api.PlanReport](j, recordCancel)
	done, doneErr := readRecord[int](j, recordDone)
	if err := cmp.Or(approvalErr, cancelErr, doneErr); err != nil {
		return err
	}
	operators := op.trust.File.Operators.Operators
	p.ID, p.Intention, p.Reason, p.Created, p.Deadline = p.id, doc.Intention, doc.Reason, doc.Created, doc.Deadline
	p.Mine, p.Approved, p.Needed = doc.Author == own, approval.Signature != nil, doc.Operators.Approvals
	p.Reports = p.verifyReports(operators, append(slices.Clone(reports), approval, cancel))
	author, _ := plandoc.Signer(operators, plandoc.DomainApproval, p.id, doc.Author, nil)
	p.Author = cmp.Or(author.Name, "unknown")
	report := reportOf(p.Reports, doc.Author)
	if cancel.Signature == nil {
		cancel = cancellationIn(p.Reports)
	}
	p.State, p.Done = api.PlanStopped, done
	if !p.Mine {
		p.Done = max(done, report.Done)
	}
	switch p.Refusal = op.checkPlan(p); {
	case author.Name == "" || report.Signature == nil && !p.drafted:
		p.Refusal = hints.With("its author must be an operator, and give the command again",
			errors.New("the plan does not have the signature of its author"))
	case cancel.Signature != nil && done < len(p.steps):
		p.State, p.Refusal = api.PlanCancelled, cancelledBy(cancel)
	case p.Done >= len(p.steps):
		p.State = api.PlanDone
	case report.State == api.PlanRunning:
		p.State = api.PlanRunning
	}
	p.Steps = p.explainSteps()
	p.Lines = op.explainPlan(p)
	return nil
}

// checkPlan returns an error if a plan does not fit the pins or this machine's clock.
func (op *Operator) checkPlan(p *Plan) (err error) {
	file, doc := op.trust.File, p.doc
	pinned := plainSet(*file.Operators).Ref()
	staying := slices.DeleteFunc(slices.Clone(doc.Members), func(m plandoc.Member) bool { return m.Joins || m.Leaves })
	omitted := clusterfile.Without(op.trust.Members(), endpointsOf(doc.Members))
	unknown := clusterfile.Without(endpointsOf(staying), op.trust.Members())
	switch {
	case doc.Cluster != "" && doc.Cluster != file.Cluster.ID:
		err = fmt.Errorf("the plan is for cluster %.32q, which is not yours", doc.Cluster)
	case doc.Incarnation != max(file.Cluster.Incarnation, 1):
		err = errors.New("the cluster was restored or recovered since the plan was made")
	case !slices.ContainsFunc(p.sets, func(s fsm.OperatorSet) bool { return s.Ref() == pinned }):
		err = errors.New("the operators or the policy are not those for which the plan was made")
	case time.Now().After(doc.Deadline):
		err = fmt.Errorf("the plan expired at %s", words.Time(doc.Deadline))
	case time.Until(doc.Created) > op.config.ClockSkew:
		err = fmt.Errorf("the plan is dated %s, in the future by this machine's clock", words.Time(doc.Created))
	case p.overtaken != nil:
		err = p.overtaken
	case len(omitted) > 0:
		return hints.With("if that member was removed: nodectl cluster refresh; otherwise the author makes a new plan",
			fmt.Errorf("your cluster file has a member that the plan lacks: %s", describe.Member(omitted[0])))
	case len(unknown) > 0:
		err = fmt.Errorf("the plan has a member that your cluster file lacks: %s", describe.Member(unknown[0]))
	}
	for _, m := range op.trust.Members() {
		if named, _ := p.member(m.ID); err == nil && named.Name != m.Name {
			err = fmt.Errorf("the plan gives member %s the name %s", m.Name, named.Name)
		}
	}
	if err != nil {
		return hints.With("its author gives the command again, which makes a new plan for what is left", err)
	}
	return nil
}

func (p *Plan) explainSteps() []PlanStep {
	clean := func(texts []string) (lines []string) {
		for _, text := range texts {
			lines = append(lines, api.OneLine(text))
		}
		return lines
	}
	steps := make([]PlanStep, len(p.steps))
	for i, at := range p.steps {
		steps[i] = PlanStep{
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

func (op *Operator) explainPlan(p *Plan) []Line {
	x := &explainer{op: op}
	x.row("plan", p.id)
	x.row("author", p.Author)
	if p.Reason != "" {
		x.row("reason", p.Reason)
	}
	x.row("valid until", words.Time(p.Deadline))
	if pinned := op.trust.File.Cluster; p.doc.Cluster == "" && pinned.ID != "" && !p.Approved {
		x.warn("the plan says that it creates a cluster, but its steps apply to your existing cluster " + pinned.Name)
	}
	x.explainPlanMembers(p.doc.Members)
	var hosts []string
	var risks []Line
	ceremonies, seen := 0, map[Line]bool{}
	for _, s := range p.Steps {
		if hosts = append(hosts, s.SeesDKEK...); s.Ceremony != "" {
			ceremonies++
		}
		risks = append(risks, Line{Label: "final", Text: s.Final, Warning: true}, Line{Label: "pauses", Text: s.Pauses})
		for _, text := range s.Warnings {
			risks = append(risks, Line{Label: "WARNING", Text: text, Warning: true})
		}
	}
	slices.Sort(hosts)
	x.row("sees the DKEK", cmp.Or(strings.Join(slices.Compact(hosts), ", "), "no host"))
	slices.SortStableFunc(risks, func(a, b Line) int { return cmp.Compare(a.Label, b.Label) })
	for _, line := range risks {
		if line.Text != "" && !seen[line] {
			seen[line] = true
			x.add(line)
		}
	}
	for _, line := range p.effects {
		x.add(line)
	}
	x.row("you sign", "the plan, and then at most "+words.Count(ceremonies, "ceremony", "ceremonies"))
	return x.lines
}

func (x *explainer) explainPlanMembers(members []plandoc.Member) {
	unaccepted := x.op.trust.NewMembers()
	for _, m := range members {
		text := fmt.Sprintf("%s at %s, key %s", m.Name, m.Address, m.Fingerprint)
		if m.DeviceKind+m.DeviceSerial != "" {
			text += strings.TrimRight(", device "+m.DeviceKind+" "+m.DeviceSerial, " ")
		}
		switch {
		case m.Stolen:
			x.add(Line{Label: "stolen", Text: text, Warning: true})
		case m.Leaves:
			x.add(Line{Label: "leaves", Text: text, Warning: true})
		case m.Joins || clusterfile.Has(unaccepted, m.Endpoint):
			x.add(Line{Label: "new member", Text: text + ": compare the key with that machine's own", Warning: true})
		case m.DeviceKind+m.DeviceSerial != "":
			x.row("member", text)
		}
	}
}
