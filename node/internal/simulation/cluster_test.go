package simulation_test

import (
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

func clusterActions() []action {
	return []action{
		{"reshare", 2, func(w *world) { w.begin("reshare", api.DKEKReshare, api.ReshareRequest{}) }},
		{"drill", 1, func(w *world) { w.begin("drill", api.DKEKDrill, api.DrillRequest{Sample: 2}) }},
		{"join", 1, func(w *world) {
			need(len(w.members) < 5 && !w.recovered)
			w.settle()
			w.fault("a node joins, and its device is filled")
			w.cluster.Add()
			w.members[len(w.members)-1].blank = true
			w.settle()
		}},
		{"remove a member", 1, (*world).removeMember},
		{"try to remove a holder that is needed", 1, (*world).removeNeededHolder},
		{"retire a device", 1, (*world).retireDevice},
		{"try what status promises", 2, (*world).tryStatus},
	}
}

func (w *world) status(c caller) (status api.Status) {
	w.ask(c, api.ClusterStatus, nil, &status)
	return status
}

// begin opens and approves a ceremony, which then runs while the next steps are taken. It is refused
// while another one runs, or too few holders answer.
func (w *world) begin(what, route string, request any) {
	c, opened := w.operator(), api.Ceremony{}
	w.say("%v opens a %s, which is approved", c, what)
	need(w.ask(c, route, request, &opened, api.CodeWrongState, api.CodeConflict, api.CodeTooMany) == nil)
	for _, p := range w.enoughOperators() { // it ends early if one of its nodes has started again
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
		return w.carryOut(api.DeviceReplace, api.ReplaceRequest{Node: m.Name})
	})
	m.blank = false
}

// carryOut opens and approves a ceremony, and waits for its end. It returns why it did not succeed.
func (w *world) carryOut(route string, request any) string {
	for _, other := range w.status(w.operator()).Ceremonies {
		if other.State == api.CeremonyOpen && other.Kind != "key-use" { // a step that ended early has left it
			c := w.operator()
			w.denied = append(w.denied, other.ID)
			w.ask(c, api.CeremonyDeny, sign(c.person, fsm.DomainDeny, w.ceremony(other.ID)), nil, api.CodeWrongState, api.CodeExpired, api.CodeNotAllowed)
		}
	}
	var opened api.Ceremony
	if refusal := w.ask(w.operator(), route, request, &opened, api.CodeWrongState, api.CodeConflict); refusal != nil {
		return refusal.Error()
	}
	for _, p := range w.enoughOperators() {
		w.ask(w.somewhere(p), api.CeremonyApprove, sign(p, fsm.DomainApproval, opened), nil, api.CodeWrongState)
	}
	if c := w.ended(opened.ID); c.State != api.CeremonyDone {
		return fmt.Sprintf("%+v: %s: %s", request, c.Outcome, c.Detail)
	}
	return ""
}

func (w *world) removeMember() {
	need(len(w.members) > 2)
	m := pick(w, w.members)
	w.settle()
	need(w.status(w.operator()).CanLose.Nodes > 0)
	w.stopWaiting()
	w.fault("%v is killed, and removed", m)
	m.Crash()
	w.forget(m)
	w.insisting = true
	if w.hosted {
		statusHolds.eventually(func() string {
			if err := w.cluster.Leader().Embedder.RemoveServer(raft.ServerID(m.Name), 0, 0).Error(); err != nil {
				return err.Error()
			}
			return ""
		})
	}
	statusHolds.eventually(func() string {
		c := w.operator()
		if len(w.status(c).Members) == len(w.members) {
			return ""
		}
		if w.hosted {
			return m.Name + " is still a member"
		}
		return fmt.Sprint(w.ask(c, api.MemberRemove, api.MemberRemoveRequest{Node: m.Name}, nil, api.CodeWrongState, api.CodeNotFound))
	})
}

// removeNeededHolder takes away as many shares as can be lost, unnoticed. The removal of a further holder must then be refused.
func (w *world) removeNeededHolder() {
	need(!w.recovered)
	w.settle()
	need(len(w.status(w.operator()).Ceremonies) == 0) // a reshare would replace the shares
	proven, _ := w.members[0].View().Proven()
	holders := those(w.members, func(m *member) bool { return proven.Plan.HolderIndex(m.ID()) >= 0 })
	name := clustertest.ShareFileName(proven.Plan.Epoch, proven.Plan.Attempt)
	w.fault("%v lose their shares for a while, and an operator tries to remove %v", holders[proven.Plan.Threshold:], holders[0])
	for _, m := range holders[proven.Plan.Threshold:] {
		files := clustertest.LocalOf(m.Node).Files()
		share, err := files.Read(name)
		need(err == nil && files.Remove(name) == nil)
		defer func() {
			allEnds.require(files.Write(name, share) == nil, "the share of %v cannot be put back", m)
			clustertest.SharesOf(m.Node).Look()
		}()
	}
	refusal := w.ask(w.operator(), api.MemberRemove, api.MemberRemoveRequest{Node: holders[0].Name}, nil, api.CodeWrongState)
	statusHolds.require(refusal != nil, "%v was removed, and too few good shares are left", holders[0])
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
	promised := w.status(c).CanLose
	w.say("status tells %v that %d operators and %d nodes can be lost", c, promised.Operators, promised.Nodes)
	statusHolds.require(len(w.cluster.Operators)-promised.Operators >= neededOperators, "too few operators would be left")
	for _, v := range w.inState(api.VersionEnabled, api.VersionDisabled) {
		if r := w.rules[v.name]; r != nil {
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
