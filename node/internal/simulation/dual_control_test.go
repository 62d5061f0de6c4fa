package simulation_test

import (
	"crypto/rand"
	"encoding/hex"

	"github.com/keycustodian/keycustodian/node/api"
)

// tokenUnderDualControl turns dual control on, makes a join token, and turns it off, as the other actions expect.
func (w *world) tokenUnderDualControl() {
	need(len(w.inState(api.VersionPending)) == 0 && !w.faulty)
	w.setDualControl(true)
	c, by := w.operator(), w.enoughOperators()
	ask := func(expected ...api.Code) (string, *api.Error) {
		var random [32]byte
		rand.Read(random[:])
		request := api.TokenCreateRequest{Fingerprint: hex.EncodeToString(random[:])}
		return request.Fingerprint, w.ask(w.somewhere(c.person), api.TokenCreate, request, nil, expected...)
	}
	w.say("%s asks for a join token, and %v approve", c.Name, names(by))
	for _, p := range by {
		_, refusal := ask(api.CodeUnapproved)
		approvals.require(refusal != nil && refusal.Pending != nil, "%s gets a token before %s has approved: %v", c.Name, p.Name, refusal)
		w.approve(refusal.Pending.Ceremony, []*person{p})
	}
	token, _ := ask()
	_, refusal := ask(api.CodeUnapproved)
	approvals.require(refusal != nil, "%s gets two tokens for one approval", c.Name)
	w.ask(c, api.TokenRemove, api.TokenRemoveRequest{Fingerprint: token}, nil)
	w.setDualControl(false)
	w.settle()
}

func (w *world) setDualControl(on bool) {
	c, policy := w.operator(), api.Policy{}
	w.ask(c, api.PolicyShow, nil, &policy)
	policy.DualControl = &on
	w.say("%v sets dual control to %v", c, on)
	w.approve(w.openGovern(c, api.GovernRequest{Policy: &policy}).ID, w.enoughOperators())
	w.policy = policy
	w.governs++
}
