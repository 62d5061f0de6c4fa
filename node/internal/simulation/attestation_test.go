package simulation_test

import (
	"bytes"
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
)

// Generate gives a statement about each EC key. It is only the public key, since nodes store statements unread.
func (c card) Generate(ctx context.Context, slot hsm.Slot, t hsm.KeyType, a hsm.Attributes) (hsm.Object, error) {
	object, err := c.Faulty.Generate(ctx, slot, t, a)
	if err == nil && t.Family() == hsm.FamilyEC {
		object.Attestation = &hsm.Attestation{Format: "simulated", Chain: []byte("card")}
		object.Attestation.Statement, err = keytype.MarshalPublic(object.Public)
	}
	return object, err
}

// noteAttestation records whether a new version was shown with a statement. Only a fault may delay that.
func (w *world) noteAttestation(v *version, shown api.KeyVersion) {
	v.attested = shown.HasAttestation
	due := w.cards && isEC(v.name) && shown.Imported == ""
	keysStay.require(v.attested || !due || w.faulty, "%v was made in a card, and has no attestation", v)
}

// forgeAttestation lets an operator add a false statement, which must not displace the card's.
func (w *world) forgeAttestation() {
	c, v := w.operator(), pick(w, w.inState(api.VersionEnabled, api.VersionDisabled))
	w.say("%v adds a false attestation to %v", c, v)
	forged := api.AttestationStatement{Format: "simulated", Statement: []byte("false"), Chain: []byte("card")}
	expected := []api.Code{api.CodeNotAllowed, api.CodeBadRequest}
	w.ask(c, api.KeyAttestationAdd, api.KeyAttestationRequest{Key: v.String(), Attestation: forged}, nil, expected...)
}

func (w *world) compareAttestation(c caller, v *version, shown api.KeyVersion) {
	if !v.attested || v.state == api.VersionPending { // it may be destroyed at any moment
		return
	}
	var found api.Attestation
	w.ask(c, api.KeyAttestationShow, api.KeyQuery{Key: v.String()}, &found)
	isTrue := func(s api.AttestationStatement) bool { return bytes.Equal(s.Statement, v.public) }
	keysStay.require(shown.HasAttestation && slices.ContainsFunc(found.Statements, isTrue),
		"%v has lost its attestation at %v: %s", v, c.at, found.Reason)
}
