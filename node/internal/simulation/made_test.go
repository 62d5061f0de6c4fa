package simulation_test

import (
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
)

func madeActions() []action {
	return []action{
		{"change a client's prefixes", 1, (*world).setClient},
		{"accept what a former operator left", 1, (*world).acceptLeft},
	}
}

// setClient changes the prefixes and leaves all keys, so that the model's limits must go on holding.
func (w *world) setClient() {
	c, name, prefixes := w.operator(), w.anyClient(), pick(w, [][]string{{""}, {"", "aes"}})
	w.say("%v gives %s the prefixes %q", c, name, prefixes)
	var change api.ClientChange
	need(w.ask(c, api.ClientSet, api.ClientSetRequest{Client: name, Prefixes: prefixes}, &change) == nil)
	rights.require(slices.Equal(change.After.Prefixes, prefixes), "%s has the prefixes %q", name, change.After.Prefixes)
	limitsHold.require(w.clients[name].any() == (len(change.After.Limits) > 0), "%s has the limits %+v", name, change.After.Limits)
}

func (w *world) acceptLeft() {
	need(len(w.clients) > 0)
	w.replaceOperator()
	w.settle()
	c := w.operator()
	var made api.Made
	w.ask(c, api.OperatorMade, api.MadeQuery{}, &made)
	operatorsDo.require(len(made.Tokens) == 0, "tokens outlast their makers: %+v", made.Tokens)
	left := pick(w, made.Clients)
	w.say("%v accepts the client %s, which %v added", c, left.Name, left.Added)
	w.ask(c, api.OperatorAccept, api.AcceptRequest{Client: left.Name}, nil)
	w.settle()
	var after api.Made
	w.ask(c, api.OperatorMade, api.MadeQuery{}, &after)
	statusHolds.require(len(after.Clients) == len(made.Clients)-1, "after %s was accepted, these are left: %+v", left.Name, after.Clients)
}
