package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// removeStep removes a member. It never accepts the loss of a share that is needed.
type removeStep struct {
	Node string `json:"node"`
	// AcceptLoss permits the removal of the last working device that can hold a key.
	AcceptLoss bool `json:"accept_loss,omitempty"`
}

func (s *removeStep) describe(at *planned) (stepFacts, error) {
	m, err := at.plan.member(s.Node)
	facts := stepFacts{text: "remove member " + m.Name, final: m.Name + " is removed permanently"}
	if s.AcceptLoss {
		facts.warnings = []string{m.Name + " is removed even if no other working device can hold its keys"}
	}
	if m.Stolen {
		facts.text += ", and record its device as lost"
	} else if err == nil && !m.Leaves {
		err = fmt.Errorf("the plan does not say that %s leaves", m.Name)
	}
	return facts, err
}

func (s *removeStep) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	m, _ := at.plan.member(s.Node)
	st, err := v.status(ctx)
	return err == nil && !isMember(st, m.ID) && (!m.Stolen || lastDeviceOf(st, m.ID).Open == 0), err
}

func (s *removeStep) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, err error) {
	m, _ := at.plan.member(s.Node)
	if m.Stolen {
		return none, r.op.removeStolen(ctx, m.Endpoint, at.plan.doc.Reason)
	}
	if !s.AcceptLoss { // this step has no ceremony, and so no guard
		err = r.checkAtMajority(ctx, func(st api.Status) error {
			return refuseLostKeys(r.op.project(ctx, st, at.plan.steps[at.index:]), m.Name)
		})
		if err != nil {
			return none, err
		}
	}
	r.op.rememberRemoved(ctx, m)
	_, err = r.op.RemoveMember(ctx, api.MemberRemoveRequest{Node: m.ID})
	return none, err
}

// attend updates the pins before the journal has the step as done.
func (s *removeStep) attend(ctx context.Context, r *planRun, _ *planned) error {
	if _, err := r.op.preparePlans(ctx); err != nil {
		return err
	}
	return r.acceptMembers()
}

func isMember(st api.Status, id string) bool {
	return slices.ContainsFunc(st.Members, func(m api.Member) bool { return m.ID == id })
}

// provisionStep fills the blank device of a member with the DKEK in force.
type provisionStep struct {
	Node string `json:"node"`
}

func (s *provisionStep) describe(at *planned) (stepFacts, error) {
	target, err := at.plan.staying(s.Node)
	return stepFacts{
		text:     "load the DKEK and the keys into the device of " + describe.Names(endpointsOf(target)),
		seesDKEK: exposedHosts(target), ceremony: fsm.CeremonyProvision,
	}, err
}

func (s *provisionStep) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	st, err := v.status(ctx)
	refilledLater := !at.rekeyed && at.plan.steps[len(at.plan.steps)-1].rekeyed
	return isFilled(st, s.Node) || refilledLater && rekeyIsPast(st, at.plan.doc.KCV, api.RekeyDeal), err
}

func (s *provisionStep) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	now, err := r.op.client.DKEKStatus(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	q := api.ReplaceRequest{Node: s.Node, NewDKEK: now.Rekey != nil, CeremonyTerms: at.ceremonyTerms()}
	return r.op.ReplaceDevice(ctx, q)
}

func (s *provisionStep) permits(_ *planRun, at *planned, o *fsm.Open) error {
	target, err := at.plan.staying(s.Node)
	return cmp.Or(err, checkRecipients(o, endpointsOf(target)...))
}

// guard keeps this step from erasing a device, which only a refillStep announces and checks.
func (s *provisionStep) guard(ctx context.Context, r *planRun, _ *planned, _ *fsm.Open) error {
	return r.checkAtMajority(ctx, func(st api.Status) error {
		if d := deviceOf(st, s.Node); st.DKEK.Rekey != nil && slices.Contains(st.DKEK.Rekey.NotRefilled, d.Name) {
			return blocked(GuardOrder, "nodectl dkek rekey refills it",
				fmt.Errorf("the device of %s has the former DKEK", d.Name))
		}
		return nil
	})
}

// checkAtMajority returns nil once the status of a majority passes a check. Members that lag get some time.
func (r *planRun) checkAtMajority(ctx context.Context, check func(api.Status) error) (refusal error) {
	passed, err := r.poll(ctx, lagTime, func() (bool, error) {
		r.forget()
		return r.majority(ctx, func(ctx context.Context, v *planView) (bool, error) {
			st, err := v.status(ctx)
			if err != nil {
				return false, err
			}
			found := check(st)
			refusal = cmp.Or(found, refusal)
			return found == nil, nil
		})
	})
	if passed || err != nil {
		return err
	}
	return refusal
}

// deviceOf returns the device of a member, or zero.
func deviceOf(st api.Status, id string) api.Device {
	return firstOf(st.Devices, func(d api.Device) bool { return d.Node == id })
}

// firstOf returns the first element that fits, or zero.
func firstOf[T any](list []T, fits func(T) bool) (none T) {
	if i := slices.IndexFunc(list, fits); i >= 0 {
		return list[i]
	}
	return none
}

func isFilled(st api.Status, id string) bool {
	d := deviceOf(st, id)
	return d.KCV == st.DKEK.KCV && d.State == string(hsm.Ready)
}

// staying returns the members with these IDs, which must be distinct and must not leave.
func (p *Plan) staying(ids ...string) (members []plandoc.Member, _ error) {
	for _, id := range ids {
		m, err := p.member(id)
		if err != nil || m.Leaves || slices.Contains(members, m) {
			return nil, cmp.Or(err, fmt.Errorf("%s is named twice, or leaves", m.Name))
		}
		members = append(members, m)
	}
	return members, nil
}

// hostCombines reports whether an honest host has the whole DKEK when it fills a kind of device. "" is any kind.
func hostCombines(kind string) bool {
	traits := devicekind.Named(kind)
	return kind == "" || traits.Software || traits.HostKeepsShares
}

// exposedHosts returns the names of members that are sent enough shares to rebuild the DKEK. A card is no exception:
// its host can keep the shares, and only the author and that host say that it is a card.
func exposedHosts(members []plandoc.Member) (names []string) {
	for _, m := range members {
		names = append(names, m.Name)
	}
	return names
}

// shareTerms are the terms of a step that deals shares.
type shareTerms struct {
	Holders   []string `json:"holders"`
	Threshold int      `json:"threshold"`
}

func (s shareTerms) facts(at *planned, what string) (stepFacts, error) {
	members, err := at.plan.staying(s.Holders...)
	if n := len(s.Holders); err != nil || s.Threshold <= n/2 || s.Threshold > n {
		return stepFacts{}, cmp.Or(err, fmt.Errorf("the threshold %d is no majority of %d holders", s.Threshold, n))
	}
	holders := endpointsOf(members)
	facts := stepFacts{
		text:     fmt.Sprintf("%s: any %d of %s", what, s.Threshold, describe.Names(holders)),
		seesDKEK: exposedHosts(members), ceremony: fsm.CeremonyReshare, fields: []string{"Plan"}, reshares: true,
	}
	for _, m := range at.plan.doc.Members {
		if !m.Leaves && !clusterfile.Has(holders, m.Endpoint) {
			facts.warnings = append(facts.warnings, "member "+m.Name+" gets no share")
		}
	}
	if s.Threshold == len(holders) {
		facts.warnings = append(facts.warnings, "every share is needed afterwards: add a node soon")
	}
	return facts, nil
}

func (s shareTerms) check(r *planRun, at *planned, o *fsm.Open, change dkekChange) error {
	recipients, err := trust.RecipientsOf(o)
	for _, to := range recipients {
		if m, _ := at.plan.member(to.Node.Node.String()); hostCombines(to.DeviceKind) && !hostCombines(m.DeviceKind) {
			return errors.New("the host of " + m.Name + " would combine the shares itself, and not in a card")
		}
	}
	holders, _ := at.plan.staying(s.Holders...) // facts has checked them
	return cmp.Or(err, r.op.checkSharing(o, sharing{holders: endpointsOf(holders), change: change}),
		checkEqual("threshold", o.Plan.Threshold, s.Threshold))
}

func (s shareTerms) inForce(now api.DKEK) bool {
	var holders []string
	for _, h := range now.Holders {
		holders = append(holders, h.Node)
	}
	return now.Threshold == s.Threshold && sameSet(holders, s.Holders)
}

// reshareStep deals new shares of the DKEK in force.
type reshareStep struct{ shareTerms }

func (s *reshareStep) describe(at *planned) (stepFacts, error) {
	return s.facts(at, "replace the shares of the DKEK")
}

func (s *reshareStep) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	st, err := v.status(ctx)
	return st.DKEK.Epoch > at.plan.doc.Epoch && s.inForce(st.DKEK), err
}

func (s *reshareStep) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	q := api.ReshareRequest{Holders: s.Holders, Threshold: s.Threshold, CeremonyTerms: at.ceremonyTerms()}
	return r.op.Reshare(ctx, q)
}

func (s *reshareStep) permits(r *planRun, at *planned, o *fsm.Open) error {
	return s.check(r, at, o, dkekChange{})
}
