package operator

import (
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// projectSteps applies some steps to a status. ask returns what a node that joins says about itself.
func projectSteps(st api.Status, steps []*planned, ask func(plandoc.Member) api.SetupState) *safety.Projection {
	after := safety.Project(st)
	for _, at := range steps {
		join := func(id string) {
			if m, err := at.plan.member(id); err == nil && !isMember(st, id) {
				after.Join(m.Endpoint, m.DeviceKind, ask(m))
			}
		}
		at.project(projecting{after, at, join})
	}
	return after
}

// projecting is what a step needs to state its effect on the protections.
type projecting struct {
	*safety.Projection
	at   *planned
	join func(id string)
}

func (s *initStep) project(p projecting)      { p.join(s.Node) }
func (s *joinStep) project(p projecting)      { p.join(s.Node) }
func (s *removeStep) project(p projecting)    { p.Remove(s.Node) }
func (s *provisionStep) project(p projecting) { p.Fill(s.Node) }
func (s *reshareStep) project(p projecting)   { p.Deal(s.Holders, s.Threshold) }
func (s *retireStep) project(p projecting)    { p.Deal(s.Holders, s.Threshold) }
func (s *dropStep) project(p projecting)      { p.Rekey(s.Former) }
func (s *escrowStep) project(p projecting)    { p.Escrow(s.People, s.Threshold) }
func (*backupStep) project(p projecting)      { p.Backup() }
func (*rewrapStep) project(projecting)        {}
func (*refillStep) project(projecting)        {}
func (*clientStep) project(projecting)        {}
func (*ruleStep) project(projecting)          {}

func (s *dealStep) project(p projecting) {
	p.Deal(s.Holders, s.Threshold)
	p.Rekey(s.Former)
}

func (s *createStep) project(p projecting) {
	var holders []string
	for _, m := range p.at.plan.doc.Members {
		holders = append(holders, m.ID)
	}
	p.Deal(holders, s.Threshold)
}

func (c *policyStep) project(p projecting) {
	p.Govern(len(p.at.operators.Operators) - c.ApprovalsAfter)
}

func (c *keyStep) project(p projecting) {
	if c.Before == nil {
		p.AddKey()
	}
}
