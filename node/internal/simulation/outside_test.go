package simulation_test

import (
	"crypto/x509"
	"reflect"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// importPrivate brings a key in under a name that is free.
func (w *world) importPrivate() {
	c, name := w.operator(), pick(w, those(w.keyNames(), func(name string) bool { return w.newest(name) == nil }))
	w.reviveRule(name)
	w.refillAll()
	key := clustertest.PlainKey(w.t, typeOf(name))
	request := clustertest.PrivateImport(name, key)
	request.Usage = usageOf(name)
	w.say("%v imports a private key as %s", c, name)
	expected := []api.Code{api.CodeTooMany}
	if w.restored { // a device may keep a key of this name aside
		expected = append(expected, api.CodeWrongState)
	}
	if w.recovered && w.cards { // key-import.md, on a node with a card: it "must reconstruct the DKEK"
		expected = append(expected, api.CodeWrongState)
	}
	var opened api.Ceremony
	need(w.ask(c, api.KeyImportOpen, request, &opened, expected...) == nil)
	w.ask(w.operator(), api.KeyImportSend, clustertest.SealedFor(w.t, opened, key), nil)
	approvals.require(opened.Needed > 0 || w.rules[name] == nil, "%v imports %s alone, which has a rule", c, name)
	w.approveByBoth(opened.ID, name)
	ended := w.ended(opened.ID)
	allEnds.require(ended.Outcome == string(fsm.OutcomeSuccess), "the import of %s: %s %s", name, ended.Outcome, ended.Detail)
	var shown api.Key
	w.ask(c, api.KeyShow, api.KeyQuery{Key: name}, &shown)
	keysStay.require(reflect.DeepEqual(shown.Versions[0].Public, key.Public), "%s is another key than was imported", name)
	w.made(c, shown)
}

// certify stores a new chain with a version, or removes the one that it has.
func (w *world) certify() {
	c, v := w.user(), pick(w, those(w.inState(api.VersionEnabled, api.VersionDisabled), func(v *version) bool { return isEC(v.name) }))
	chain := [][]byte{}
	if v.chain == nil || w.oneIn(2) {
		public, err := x509.ParsePKIXPublicKey(v.public)
		clustertest.Must(w.t, err)
		chain = clustertest.ChainFor(w.t, public, 3650*day)
	}
	w.say("%v stores %d certificates with %v", c, len(chain), v)
	request := api.KeyCertificateRequest{Key: v.String(), Chain: chain}
	need(w.ask(c, api.KeyCertificateSet, request, nil) == nil)
	if v.chain = chain; len(chain) == 0 {
		v.chain = nil
	}
}

func (w *world) compareChain(c caller, v *version, shown api.KeyVersion) {
	var found api.Certificate
	if v.state == api.VersionPending { // it may be destroyed at any moment
		return
	}
	if shown.Certificate != nil {
		w.ask(c, api.KeyCertificateShow, api.KeyQuery{Key: v.String()}, &found)
	}
	keysStay.require(reflect.DeepEqual(found.Chain, v.chain), "%v has %d certificates at %v, or others than its %d", v, len(found.Chain), c.at, len(v.chain))
}
