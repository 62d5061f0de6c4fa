package simulation_test

import (
	"bytes"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/x509"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/signature"
	"github.com/keycustodian/keycustodian/node/api"
)

// A use is a request that needs the private half of a version, and the check of its answer.
type use struct {
	route           string
	request, answer any
	right           func() bool
}

// useOf returns a signature of a new digest, the decryption of the version's ciphertext, or an HMAC.
func useOf(v *version) use {
	switch typeOf(v.name).Family() {
	case hsm.FamilyHMAC:
		return otherUseOf(v)
	case hsm.FamilyAES:
		answer := new(api.DecryptResponse)
		return use{api.KeyDecrypt, api.DecryptRequest{Key: v.String(), Ciphertext: v.ciphertext}, answer, func() bool {
			return string(answer.Plaintext) == v.String()
		}}
	}
	digest, answer := make([]byte, 32), new(api.SignResponse)
	rand.Read(digest)
	request := api.SignRequest{Key: v.String(), Inputs: [][]byte{digest}}
	if isEC(v.name) {
		request.Hash = api.SHA256
	}
	return use{api.KeySign, request, answer, func() bool {
		v.signed = &api.VerifyRequest{Key: v.String(), Hash: request.Hash, Input: digest, Signature: answer.Signatures[0]}
		public, err := keytype.ParsePublic(v.public)
		return err == nil && signature.Verify(public, digest, answer.Signatures[0], 0, false)
	}}
}

// otherUseOf returns the agreement with a new peer, or the MAC of the version's name. ML-DSA only signs.
func otherUseOf(v *version) use {
	if typeOf(v.name).SignsMessages() {
		return useOf(v)
	}
	if typeOf(v.name).Symmetric() {
		answer := new(api.MACResponse)
		return use{api.KeyMAC, api.MACRequest{Key: v.String(), Message: []byte(v.String())}, answer, func() bool {
			if v.mac == nil {
				v.mac = answer.MAC
			}
			return bytes.Equal(answer.MAC, v.mac)
		}}
	}
	peer, err := ecdh.P256().GenerateKey(rand.Reader)
	must(err)
	request, answer := api.DeriveRequest{Key: v.String()}, new(api.DeriveResponse)
	request.Peer, err = x509.MarshalPKIXPublicKey(peer.PublicKey())
	must(err)
	return use{api.KeyDerive, request, answer, func() bool {
		public, err := v.publicKey().ECDH()
		must(err)
		shared, err := peer.ECDH(public)
		return err == nil && bytes.Equal(answer.Shared, shared)
	}}
}

func (m *material) publicKey() *ecdsa.PublicKey {
	public, err := x509.ParsePKIXPublicKey(m.public)
	must(err)
	return public.(*ecdsa.PublicKey)
}

// use checks that an enabled version works.
func (w *world) use(c caller, v *version) {
	w.say("%v uses %v", c, v)
	if isAES(v.name) && v.ciphertext == nil {
		w.encrypt(c, v)
	}
	u := useOf(v)
	w.refuseUnnamed(c, v, u.route, u.request)
	w.askApproved(c, v, u.route, u.request, u.answer, w.limited(c)...)
	w.used(c.person, v, u)
	if !w.faulty { // a crash may lose the last uses
		var uses api.LastUses
		w.ask(c, api.KeyLastUses, api.KeyQuery{Key: v.String()}, &uses)
		keysStay.require(len(uses.Used) == 1, "whoever deletes %v would not learn of its use: %+v", v, uses)
	}
}

// used checks the result of a use.
func (w *world) used(by *person, v *version, u use) {
	keysStay.require(u.right(), "%v gives a wrong result", v)
	if l := w.clients[by.Name]; l != nil && l.known {
		limitsHold.require(l.allowsAt(w.now()), "%s uses %v at %v; its hours end at %v", by.Name, v, w.now().UTC(), l.until.UTC())
		if w.rules[v.name] == nil && !w.faulty && time.Since(w.repaired) > countsMeet {
			l.used++
		}
		limitsHold.require(l.count == 0 || l.used <= l.count, "%s has %d uses of %d", by.Name, l.used, l.count)
	}
}
