package simulation_test

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func attachedActions() []action {
	return []action{{"attach the bytes to be signed", 1, (*world).attachBytes}}
}

// attachBytes checks that any node gives an operator the bytes of a request, and none after a denial.
func (w *world) attachBytes() {
	c, v, message := w.operator(), w.ruledPair(), []byte(rand.Text())
	digest := sha256.Sum256(message)
	w.say("%v asks for a signature with %v, and attaches its bytes", c, v)
	request := api.SignRequest{Key: v.String(), Hash: api.SHA256, Inputs: [][]byte{digest[:]}, Message: message}
	refusal := w.ask(c, api.KeySign, request, new(api.SignResponse), api.CodeUnapproved, api.CodeTooMany)
	if refusal == nil { // an approval of several uses had one left
		w.spend(c.at, permit{c.person, api.KeySign, v.ref})
	}
	need(refusal != nil && refusal.Pending != nil)
	query, reader := api.AttachedQuery{ID: refusal.Pending.Ceremony}, w.operator()
	var before, after api.Attached
	need(w.ask(reader, api.CeremonyAttached, query, &before, api.CodeNotFound) == nil)
	approvals.require(bytes.Equal(before.Message, message) || w.faulty && before.Message == nil, "%v gets the bytes %q", reader, before.Message)
	w.ask(reader, api.CeremonyDeny, sign(reader.person, fsm.DomainDeny, w.ceremony(query.ID)), nil)
	w.ask(reader, api.CeremonyAttached, query, &after)
	approvals.require(after.Message == nil, "%v gets the bytes of a ceremony that has ended", reader)
}
