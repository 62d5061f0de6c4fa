package simulation_test

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func clusterActions() []action {
	return []action{
		{"reshare", 2, func(w *world) { w.begin("reshare", api.DKEKReshare, api.ReshareRequest{}) }},
		{"drill", 1, func(w *world) { w.begin("drill", api.DKEKDrill, api.DrillRequest{Sample: 2}) }},
		{"retire a device", 1, (*world).retireDevice},
		{"try what status promises", 2, (*world).tryStatus},
	}
}

func (w *world) status(c caller) (status api.Status) {
	w.ask(c, api.ClusterStatus, nil, &status)
	return status
}

// begin opens and approves a ceremony, which then runs while the next steps are taken. A refusal must be due.
func (w *world) begin(what, route string, request any) {
	c, opened := w.operator(), api.Ceremony{}
	w.say("%v opens a %s, which is approved", c, what)
	view, asked := w.newestView(), w.now()
	refusal := w.open(c, route, request, &opened, api.CodeWrongState, api.CodeConflict, api.CodeTooMany)
	if refusal != nil {
		w.requireDue(refusal, view, asked)
	}
	need(refusal == nil)
	if rekey, ok := request.(api.RekeyRequest); ok && rekey.Step == api.RekeyDeal {
		w.requireOtherCards()
	}
	for _, p := range w.besidesOpener(opened.ID, w.enoughOperators()) { // it ends early if one of its nodes restarts
		need(w.ask(w.somewhere(p), api.CeremonyApprove, sign(p, fsm.DomainApproval, opened), nil, api.CodeWrongState) == nil)
	}
}

// fill fills the blank device of a member. A ceremony that fails is opened again: a reshare that
// ends meanwhile makes it void.
func (w *world) fill(m *member) {
	w.say("  the device of %v is filled", m)
	statusHolds.eventually(func() string {
		if device, _ := m.Node.Device(w.ctx()); device.KCV != (dkek.KCV{}) {
			return "" // the ceremony became void when it had done its work
		}
		if spare, _ := w.spareShares(w.newestView(), nil); spare < 0 {
			w.repairShares()
		}
		terms := api.CeremonyTerms{NotLost: w.notLost()}
		return w.carryOut(api.DeviceReplace, api.ReplaceRequest{Node: m.Name, CeremonyTerms: terms})
	})
	m.blank = false
}

// denyLeftovers ends the ceremonies that wait for approvals, except those of uses, or for a damaged share.
func (w *world) denyLeftovers() {
	for _, other := range w.status(w.operator()).Ceremonies {
		left := other.State == api.CeremonyOpen && other.Kind != "key-use" // by a step that ended early
		if left || w.waitsForDamagedShare(other) {
			c := w.operator()
			w.denied = append(w.denied, other.ID)
			w.ask(c, api.CeremonyDeny, sign(c.person, fsm.DomainDeny, w.ceremony(other.ID)), nil, api.CodeWrongState, api.CodeExpired, api.CodeNotAllowed)
		}
	}
}

// carryOut opens and approves a ceremony, and waits for its end. It returns why it did not succeed.
func (w *world) carryOut(route string, request any) string {
	w.denyLeftovers()
	var opened api.Ceremony
	if refusal := w.open(w.operator(), route, request, &opened, api.CodeWrongState, api.CodeConflict); refusal != nil {
		return refusal.Error()
	}
	for _, p := range w.besidesOpener(opened.ID, w.enoughOperators()) {
		w.ask(w.somewhere(p), api.CeremonyApprove, sign(p, fsm.DomainApproval, opened), nil, api.CodeWrongState)
	}
	if c := w.ended(opened.ID); c.State != api.CeremonyDone {
		return fmt.Sprintf("%+v: %s: %s", request, c.Outcome, c.Detail)
	}
	return ""
}

// forget takes members out that never come back.
func (w *world) forget(gone ...*member) {
	w.members = those(w.members, func(m *member) bool { return !slices.Contains(gone, m) })
	clear(w.aside)
}

// tryStatus loses as many operators' keys and nodes as status says can be lost.
func (w *world) tryStatus() {
	w.settle()
	c := w.operator()
	status := w.status(c)
	promised := status.CanLose
	for _, row := range those(status.Protections, func(p api.Protection) bool { return p.Name == api.ProtectionFailures }) {
		promised.Nodes = max(promised.Nodes, row.Count)
	}
	w.say("status tells %v that %d operators and %d nodes can be lost", c, promised.Operators, promised.Nodes)
	statusHolds.require(len(w.cluster.Operators)-promised.Operators >= neededOperators, "too few operators would be left")
	for _, v := range w.inState(api.VersionEnabled, api.VersionDisabled) {
		if r := w.rules[v.name]; r != nil && promised.Operators > 0 {
			statusHolds.require(len(w.present(r))-promised.Operators >= r.needed, "%s needs %d of %v", v.name, r.needed, names(w.present(r)))
		}
	}
	need(promised.Nodes > 0)
	order := shuffled(w, w.members)
	lost, blank := order[:promised.Nodes], order[promised.Nodes]
	w.fault("%v are killed, and the device of %v dies", lost, blank)
	for _, m := range lost {
		m.Crash()
	}
	w.loseDevice(blank)
	w.insisting = true
	w.fill(blank)
	w.refillAfterRestore(blank)
	w.use(caller{c.person, blank}, pick(w, w.inState(api.VersionEnabled)))
}
