package simulation_test

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
)

// approverName is the client with the role approver. The model does not note whether the cluster has it.
const approverName = "dana"

func approverActions() []action {
	return []action{
		{"let an approver decide", 3, (*world).askApprover},
		{"remove the approver", 1, func(w *world) {
			c := w.operator()
			w.say("%v removes the approver", c)
			w.ask(c, api.ClientRemove, api.ClientRemoveRequest{Client: approverName}, nil, api.CodeNotFound)
		}},
	}
}

// askApprover gives a new name a rule of an operator and the approver, without the one who asks, and lets that
// operator ask for its removal. No key has the name, so a step that ends early leaves the model as it is.
func (w *world) askApprover() {
	w.settle()
	dana, asker, name := w.people[approverName], w.operator(), fmt.Sprintf("approved-%d", w.rand.Uint32())
	w.say("%v adds the approver, and gives %s a rule of both that excludes the one who asks", asker, name)
	w.addApprover(asker, dana)
	var opened api.Ceremony
	request := api.KeyRuleRequest{Key: name, Approvals: 1, Approvers: []string{asker.Name, approverName}, ExcludesAsker: true}
	need(w.ask(asker, api.KeyRuleSet, request, &opened, api.CodeTooMany) == nil)
	approvals.require(!w.awaits(dana, opened.ID), "the approver may approve the first rule of %s", name)
	w.approve(opened.ID, w.enoughOperators())

	need(w.ask(asker, api.KeyRuleSet, api.KeyRuleRequest{Key: name}, &opened, api.CodeTooMany) == nil)
	rights.require(w.awaits(dana, opened.ID), "the approver is not told of the removal of the rule of %s", name)
	others := those(w.cluster.Operators, func(p *person) bool { return p != asker.person })
	first, second := append([]*person{asker.person}, others[:neededOperators-1]...), []*person{dana}
	if w.oneIn(2) {
		first, second = second, first
	}
	w.say("  %v approve its removal, and then %v", names(first), names(second))
	w.approve(opened.ID, first)
	approvals.require(w.ceremony(opened.ID).State == api.CeremonyOpen, "%v alone have removed the rule of %s", names(first), name)
	w.approve(opened.ID, second)
	rights.require(w.ceremony(opened.ID).State == api.CeremonyDone, "the rule of %s is not removed", name)
}

func (w *world) addApprover(c caller, p *person) {
	w.ask(c, api.ClientAdd, api.ClientAddRequest{Name: p.Name, Public: p.Public().Public, Role: api.Approver}, nil, api.CodeExists)
}

// awaits reports whether a person is told that a ceremony lacks their approval.
func (w *world) awaits(p *person, id string) bool {
	var list api.Ceremonies
	w.ask(w.somewhere(p), api.CeremonyList, api.CeremonyListQuery{Mine: true, WaitSeconds: 1}, &list)
	return slices.ContainsFunc(list.Ceremonies, func(c api.Ceremony) bool { return c.ID == id })
}
