package fsm_test

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// importOf returns an import of a key pair, made by node a.
func (l *lab) importOf(name string, pair person) *fsm.KeyImport {
	m := l.material(l.nodes[0])
	m.Public = pair.public
	return &fsm.KeyImport{
		Name: name, Type: hsm.Ed25519, Usage: fsm.Sign | fsm.Verify, Material: m, Version: 1,
		Import: fsm.Imported{Source: dkek.Hash(pair.fingerprint())},
	}
}

func TestKeyImport(t *testing.T) {
	l := ready(t, 2)
	a, b := l.nodes[0], l.nodes[1]
	pair := newPerson("estate")
	user := newPerson("user")
	l.must(l.alice, a, &fsm.ClientAdd{
		Name: "user", Fingerprint: user.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Create | fsm.Rotate | fsm.Manage,
	})
	with := func(change func(*fsm.KeyImport)) func() fsm.Body {
		return func() fsm.Body { c := l.importOf("k", pair); change(c); return c }
	}
	l.refusals([]refusal{
		{"by a client who may create", fsm.NotAllowed, user, a, with(func(c *fsm.KeyImport) {})},
		{"by a stranger", fsm.NotAllowed, newPerson("stranger"), a, with(func(c *fsm.KeyImport) {})},
		{"proposed by another", fsm.NotAllowed, l.alice, b, with(func(c *fsm.KeyImport) {})},
		{"empty name", fsm.BadRequest, l.alice, a, with(func(c *fsm.KeyImport) { c.Name = "" })},
		{"no usage", fsm.BadRequest, l.alice, a, with(func(c *fsm.KeyImport) { c.Usage = 0 })},
		{"usage that the type lacks", fsm.BadRequest, l.alice, a, with(func(c *fsm.KeyImport) { c.Usage = fsm.Decrypt })},
		{"another type's public key", fsm.BadRequest, l.alice, a, with(func(c *fsm.KeyImport) { c.Type = hsm.ECDSAP256 })},
		{"legacy without permission", fsm.NotAllowed, l.alice, a, with(func(c *fsm.KeyImport) { c.Type = hsm.RSA1024 })},
		{"legacy against the policy", fsm.NotAllowed, l.alice, a, with(func(c *fsm.KeyImport) { c.Type, c.Legacy = hsm.RSA1024, true })},
		{"another DKEK", fsm.Conflict, l.alice, a, with(func(c *fsm.KeyImport) { c.Material.KCV[0]++ })},
		{"without its source", fsm.BadRequest, l.alice, a, with(func(c *fsm.KeyImport) { c.Import.Source = dkek.Hash{} })},
		{"mark of an asymmetric key", fsm.BadRequest, l.alice, a, with(func(c *fsm.KeyImport) { c.Import.Mark = make([]byte, 16) })},
		{"AES without a mark", fsm.BadRequest, l.alice, a, func() fsm.Body { c := l.keyImport("k", 1); c.Import.Mark = nil; return c }},
		{"version 0", fsm.NotFound, l.alice, a, with(func(c *fsm.KeyImport) { c.Version = 0 })},
		{"a second version of nothing", fsm.NotFound, l.alice, a, with(func(c *fsm.KeyImport) { c.Version = 2 })},
	})
	if r := l.must(l.alice, a, l.importOf("k", pair)); r.Value.Number != 1 {
		t.Errorf("%+v", r)
	}
	view := l.machine.State()
	key, _ := view.Key("k")
	v, _ := view.Version(key.ID, 1)
	if v.State != fsm.Enabled || v.Imported == nil || v.Imported.Source != dkek.Hash(pair.fingerprint()) || len(view.Coverage(key.ID, 1)) != 1 {
		t.Errorf("%+v", v)
	}
	var last *fsm.AuditRecord
	for r := range view.Audit(0) {
		last = r
	}
	if last.Action != "key import" || last.Target != "k@1" || last.Actor.Who != l.alice.fingerprint() {
		t.Errorf("audit record %+v", last)
	}
	l.refused(fsm.Exists, l.alice, a, l.importOf("k", newPerson("another")))
	l.self(a, l.importOf("own", newPerson("by the program"))) // a member's own program
}

// A key that is imported as disabled is disabled from the start, whether it is a new
// key or a further version.
func TestAnImportOfWhatIsDisabled(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	off := l.importOf("k", newPerson("1"))
	off.Disabled = true
	l.must(l.alice, a, off)
	next := l.importOf("k", newPerson("2"))
	next.Version, next.Usage, next.Disabled = 2, 0, true
	l.must(l.alice, a, next)
	key, _ := l.machine.State().Key("k")
	for n := range uint64(2) {
		if v, ok := l.machine.State().Version(key.ID, n+1); !ok || v.State != fsm.Disabled {
			t.Errorf("%+v", v)
		}
	}
	l.must(l.alice, a, &fsm.KeyState{Name: "k", Version: 1})
	if v, _ := l.machine.State().Version(key.ID, 1); v.State != fsm.Enabled {
		t.Errorf("once it is enabled: %+v", v)
	}
}

// A key can be in the cluster only once, however it came there, and a destroyed key
// stays destroyed.
func TestNoKeyIsImportedTwice(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	made := l.createKey("made")
	again := l.importOf("again", newPerson("key node-a")) // what createKey makes
	l.refused(fsm.Exists, l.alice, a, again)
	l.self(a, &fsm.KeyDelete{Name: "made", After: 1})
	l.now += time.Second.Milliseconds()
	l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{{Key: made.ID, N: 1}}})
	l.refused(fsm.Exists, l.alice, a, again)
	if known, ok := l.machine.State().KnownKey(again.Material.Public); !ok || known.Key != made.ID {
		t.Errorf("%+v, %v", known, ok)
	}
	if _, ok := l.machine.State().KnownKey(nil); ok {
		t.Error("an empty public half matches an AES key")
	}

	l.must(l.alice, a, l.keyImport("aes", 1))
	same := l.keyImport("same", 1) // wrapped another time
	same.Import.Source[0]++
	l.refused(fsm.Exists, l.alice, a, same)
	file := l.keyImport("file", 2)
	file.Import.Source[0] = 1
	l.refused(fsm.Exists, l.alice, a, file)
	l.must(l.alice, a, l.keyImport("other", 3))
}

func TestVersionsAreImportedInTheirOrder(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.must(l.alice, a, l.importOf("k", newPerson("1")))
	next := func(n uint64, change func(*fsm.KeyImport)) *fsm.KeyImport {
		c := l.importOf("k", newPerson("2"))
		c.Version, c.Usage = n, 0
		change(c)
		return c
	}
	plain := func(*fsm.KeyImport) {}
	l.refusals([]refusal{
		{"a gap", fsm.WrongState, l.alice, a, func() fsm.Body { return next(3, plain) }},
		{"usage of a version", fsm.BadRequest, l.alice, a, func() fsm.Body { return next(2, func(c *fsm.KeyImport) { c.Usage = fsm.Sign }) }},
		{"policy of a version", fsm.BadRequest, l.alice, a, func() fsm.Body { return next(2, func(c *fsm.KeyImport) { c.Policy.Copies = 2 }) }},
		{"another type", fsm.BadRequest, l.alice, a, func() fsm.Body { return next(2, func(c *fsm.KeyImport) { c.Type = hsm.ECDSAP256 }) }},
		{"another DKEK", fsm.Conflict, l.alice, a, func() fsm.Body { return next(2, func(c *fsm.KeyImport) { c.Material.KCV[0]++ }) }},
		{"the same key", fsm.Exists, l.alice, a, func() fsm.Body {
			return next(2, func(c *fsm.KeyImport) { c.Material.Public = newPerson("1").public })
		}},
	})
	command := l.as(l.alice, a, next(2, plain))
	if r := l.apply(command); r.Err != nil || r.Value.Number != 2 {
		t.Fatalf("%+v", r)
	}
	if r := l.apply(command); r.Err != nil || r.Value.Number != 2 || !r.Repeated {
		t.Errorf("again: %+v", r)
	}
	key, _ := l.machine.State().Key("k")
	if key.Newest != 2 {
		t.Errorf("%+v", key)
	}
	l.self(a, &fsm.KeyDelete{Name: "k", After: 1000})
	l.refused(fsm.WrongState, l.alice, a, func() fsm.Body { c := next(3, plain); c.Material.Public = newPerson("3").public; return c }())
}

// One operator's word must not be enough to replace a key that no device has let out
// by one that exists in old cards.
func TestNoImportReplacesAKeyOfTheClusters(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	second := func(name string, n uint64) *fsm.KeyImport {
		made, _ := l.machine.State().Key(name)
		c := l.importOf(name, newPerson(name))
		c.Version, c.Usage, c.Type = n, 0, made.Type
		return c
	}
	l.createKey("made")
	l.refused(fsm.WrongState, l.alice, a, second("made", 2))
	l.must(l.alice, a, l.importOf("k", newPerson("1")))
	l.self(a, &fsm.KeyRotate{Name: "k", Material: l.material(a)})
	l.refused(fsm.WrongState, l.alice, a, second("k", 3))
}

// While not every member can read an import, it is not a command.
func TestNoImportBeforeItsCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	l.createDKEK(1)
	before := l.machine.Digest()
	if r := l.apply(l.as(l.alice, a, l.keyImport("k", 1))); r.Err == nil || r.Err.Code != fsm.UnknownKind || l.machine.Digest() != before {
		t.Errorf("%+v", r)
	}
	l.self(a, &fsm.VersionRaise{Version: 2})
	l.must(l.alice, a, l.keyImport("k", 1))
}

// An aborted import makes no key, and another request can then import it.
func TestAnImportsRequest(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	lost := l.as(l.alice, a, l.keyImport("k", 1))
	l.self(a, &fsm.Abort{Request: lost.Request, Incarnation: 1, Index: l.index, Node: a.id})
	if r := l.apply(lost); r.Err == nil || r.Err.Code != fsm.Conflict {
		t.Errorf("after its abort: %+v", r)
	}
	l.must(l.alice, a, l.keyImport("k", 1))
}
