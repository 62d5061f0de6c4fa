package plan

import (
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// ProjectProtections applies some steps to a status. ask returns what a node that joins says about itself.
func ProjectProtections(st api.Status, steps []*Step, ask func(plandoc.Member) api.SetupState) *safety.Projection {
	after := safety.NewProjection(st)
	for _, step := range steps {
		join := func(id string) {
			if m, err := step.Plan.Member(id); err == nil && !wire.IsMember(st, id) {
				after.Join(m.Endpoint, m.DeviceKind, ask(m))
			}
		}
		step.project(projecting{after, step, join})
	}
	return after
}

// projecting is what a step needs to state its effect on the protections.
type projecting struct {
	*safety.Projection
	step *Step
	join func(id string)
}

func (s *Join) project(p projecting)      { p.join(s.Node) }
func (s *Remove) project(p projecting)    { p.Remove(s.Node) }
func (s *Provision) project(p projecting) { p.Provision(s.Node) }
func (s *Reshare) project(p projecting)   { p.Deal(s.Holders, s.Threshold) }
func (s *Retire) project(p projecting)    { p.Deal(s.Holders, s.Threshold) }
func (s *Drop) project(p projecting)      { p.Rekey(s.Former) }
func (s *Escrow) project(p projecting)    { p.Escrow(s.People, s.Threshold) }
func (*Backup) project(p projecting)      { p.Backup() }
func (*Import) project(projecting)        {}
func (s *Resume) project(p projecting)    { p.SetRequireAudit(describe.RequiresAudit(s.Policy)) }
func (*Export) project(projecting)        {}
func (*Rewrap) project(projecting)        {}
func (*Refill) project(projecting)        {}
func (*ClientChange) project(projecting)  {}
func (*RuleChange) project(projecting)    {}

func (s *Init) project(p projecting) {
	p.join(s.Node)
	p.SetRequireAudit(s.RequireAudit)
}

func (s *Deal) project(p projecting) {
	p.Deal(s.Holders, s.Threshold)
	p.Rekey(s.Former)
}

func (s *Create) project(p projecting) {
	var holders []string
	for _, m := range p.step.Plan.Doc.Members {
		holders = append(holders, m.ID)
	}
	p.Deal(holders, s.Threshold)
}

func (c *PolicyChange) project(p projecting) {
	p.SetSpareOperators(len(p.step.Operators.Operators) - c.ApprovalsAfter)
	p.SetRequireAudit(describe.RequiresAudit(c.After))
}

func (c *KeyChange) project(p projecting) {
	if c.Before == nil {
		p.AddKey()
	}
}

func (s *Adopt) project(p projecting) {
	for _, key := range s.AdoptedObjects() {
		p.AdoptKey(s.Node, key.Type)
	}
}
