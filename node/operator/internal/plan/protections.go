package plan

import (
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// ProjectProtections predicts the cluster's protections, such as spare shares, escrows and backups, after steps have
// run on a cluster with the status st. setupState returns the state that a joining node reports about itself.
func ProjectProtections(st api.Status, steps []*Step,
	setupState func(plandoc.Member) api.SetupState) *safety.Projection {
	after := safety.NewProjection(st)
	for _, step := range steps {
		join := func(id string) {
			if m, err := step.Plan.Member(id); err == nil && !wire.IsMember(st, id) {
				after.Join(m.Endpoint, m.DeviceKind, setupState(m))
			}
		}
		step.project(stepProjection{Projection: after, step: step, join: join})
	}
	return after
}

// stepProjection is the projection to which one step applies its effect.
type stepProjection struct {
	*safety.Projection
	step *Step
	join func(id string) // adds a node of the plan, unless it is already a member
}

// Each kind of step has a project method, which simulates the step on the projection. Nothing changes in the cluster.
//
// Three steps of a rekey affect the projection. Their field Former is the check value of the DKEK that is replaced.
//
//   - Deal generates the new DKEK and deals its shares.
//   - Drop waits until no key is wrapped under the former DKEK.
//   - Retire erases the shares of the former DKEK and reshares the new one, so it is projected like Reshare.

func (s *Join) project(p stepProjection)      { p.join(s.Node) }
func (s *Remove) project(p stepProjection)    { p.Remove(s.Node) }
func (s *Provision) project(p stepProjection) { p.Provision(s.Node) }
func (s *Reshare) project(p stepProjection)   { p.Deal(s.Holders, s.Threshold) }
func (s *Retire) project(p stepProjection)    { p.Deal(s.Holders, s.Threshold) }
func (s *Drop) project(p stepProjection)      { p.Rekey(s.Former) }
func (s *Escrow) project(p stepProjection)    { p.Escrow(s.People, s.Threshold) }
func (*Backup) project(p stepProjection)      { p.Backup() }

// These steps have no effect on the projection.

func (*Import) project(stepProjection)       {}
func (*Resume) project(stepProjection)       {}
func (*Export) project(stepProjection)       {}
func (*Rewrap) project(stepProjection)       {}
func (*Refill) project(stepProjection)       {}
func (*ClientChange) project(stepProjection) {}
func (*RuleChange) project(stepProjection)   {}

func (s *Init) project(p stepProjection) {
	p.join(s.Node)
	p.SetRequireAudit(s.RequireAudit)
}

func (s *Deal) project(p stepProjection) {
	p.Deal(s.Holders, s.Threshold)
	p.Rekey(s.Former)
}

// project simulates creating the cluster's first DKEK, of which every member of the plan receives a share.
func (s *Create) project(p stepProjection) {
	var holders []string
	for _, m := range p.step.Plan.Doc.Members {
		holders = append(holders, m.ID)
	}
	p.Deal(holders, s.Threshold)
}

// project simulates the new policy. The spare operators are those beyond the number of approvals required.
func (c *PolicyChange) project(p stepProjection) {
	p.SetSpareOperators(len(p.step.Operators.Operators) - c.ApprovalsAfter)
	p.SetRequireAudit(describe.RequiresAudit(c.After))
}

func (c *KeyChange) project(p stepProjection) {
	if c.Before == nil { // the step creates the key
		p.AddKey()
	}
}

// project simulates importing the keys that already exist on a member's card.
func (s *Adopt) project(p stepProjection) {
	for _, key := range s.AdoptedObjects() {
		p.AdoptKey(s.Node, key.Type)
	}
}
