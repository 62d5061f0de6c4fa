package simulation_test

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// lockAndFree gives a key to a client that does not exist, and then to everybody again. The cluster is
// settled first, so that the step does not end in between.
func (w *world) lockAndFree() {
	w.stopWaiting()
	w.settle()
	c, v := w.operator(), pick(w, those(w.inState(api.VersionEnabled), func(v *version) bool { return isEC(v.name) }))
	w.say("%v gives %s to a client that does not exist, and frees it again", c, v.name)
	var opened api.Ceremony
	lock := api.KeySetRequest{Key: v.name, Clients: []string{dkek.Fingerprint{1}.String()}, Copies: new(1)}
	need(w.ask(c, api.KeySet, lock, &opened, append(w.unlessAt(fsm.KeyPolicySince), api.CodeTooMany)...) == nil)
	key, _ := w.show(c, v)
	approvals.require(key.Clients == nil, "%s has other clients without approvals", v.name)
	w.approveByBoth(opened.ID, v.name)

	key, _ = w.show(c, v)
	statusHolds.require(slices.Equal(key.AbsentClients, lock.Clients), "%s has the absent clients %v", v.name, key.AbsentClients)
	u := useOf(v)
	keysStop.require(w.ask(c, u.route, u.request, u.answer, api.CodeNotAllowed) != nil, "%v uses %v, which names another client", c, v)
	tooMany := api.KeySetRequest{Key: v.name, Copies: new(fsm.MaxVoters)}
	keysStay.require(w.ask(c, api.KeySet, tooMany, nil, api.CodeBadRequest) != nil, "%s can get more copies than there are devices", v.name)

	w.ask(c, api.KeySet, api.KeySetRequest{Key: v.name, AnyClient: true, Copies: new(0)}, &opened)
	w.approveByBoth(opened.ID, v.name)
	w.use(c, v)
}
