package fsm_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// certify returns the command for a chain whose notice begins in an hour.
func (l *lab) certify(name string, n uint64, chain ...string) *fsm.KeyCertificate {
	key, _ := l.machine.State().Key(name)
	version, _ := l.machine.State().Version(key.ID, n)
	b := &fsm.KeyCertificate{Name: name, Version: n, Public: version.Material.Fingerprint()}
	for _, certificate := range chain {
		b.Chain, b.Subject, b.Expires, b.Notice = append(b.Chain, []byte(certificate)), "CN=test", l.now+2*hour, l.now+hour
	}
	return b
}

func (l *lab) wantChain(key *fsm.Key, n uint64, want string, issuerRows int) {
	l.t.Helper()
	view := l.machine.State()
	if got := fmt.Sprintf("%s", view.Chain(key.ID, n)); got != want || view.Count(fsm.TableIssuers) != issuerRows {
		l.t.Errorf("%s@%d has %s, with %d rows of issuers: want %s and %d", key.Name, n, got, view.Count(fsm.TableIssuers), want, issuerRows)
	}
}

// Issuers are kept once, and as long as a chain has them.
func TestChainsShareTheirIssuers(t *testing.T) {
	l := ready(t, 1)
	a, x, y := l.nodes[0], l.createKey("x"), l.createKey("y")
	l.self(a, l.certify("x", 1, "of x", "ca", "root"))
	l.self(a, l.certify("y", 1, "of y", "ca", "root"))
	l.self(a, l.certify("y", 1, "renewed", "ca", "root"))
	l.wantChain(y, 1, "[renewed ca root]", 1)
	l.self(a, l.certify("x", 1, "of x", "car", "oot"))
	l.wantChain(x, 1, "[of x car oot]", 2)
	l.self(a, l.certify("x", 1))
	l.wantChain(x, 1, "[]", 1)
	l.wantChain(y, 1, "[renewed ca root]", 1)

	l.self(a, &fsm.KeyDelete{Name: "y", After: 1})
	l.wantChain(y, 1, "[renewed ca root]", 1)
	l.now++
	l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{{Key: y.ID, N: 1}}})
	l.wantChain(y, 1, "[]", 0)
	l.refused(fsm.WrongState, a, a, l.certify("y", 1, "late"))
}

func TestCertificatesThatAreRefused(t *testing.T) {
	l := ready(t, 1)
	a, signer := l.nodes[0], newPerson("signer")
	l.createKey("k")
	l.must(l.alice, a, l.keyImport("aes", 1))
	l.must(l.alice, a, &fsm.ClientAdd{Name: "signer", Fingerprint: signer.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Sign})
	l.refused(fsm.NotAllowed, signer, a, l.certify("k", 1, "leaf"))
	l.refused(fsm.Conflict, a, a, l.certify("aes", 1, "leaf"))
	l.refused(fsm.TooMany, a, a, l.certify("k", 1, slices.Repeat([]string{"c"}, fsm.MaxChainCertificates+1)...))
	l.refused(fsm.TooMany, a, a, l.certify("k", 1, "c", strings.Repeat("c", fsm.MaxChainBytes)))
	l.refused(fsm.BadRequest, a, a, l.certify("k", 1, "leaf", ""))
	other := l.certify("k", 1, "leaf")
	other.Public[0]++
	l.refused(fsm.Conflict, a, a, other)
}

func TestWhichCertificatesAreExpiring(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("k")
	l.createKey("other")
	l.self(a, &fsm.KeyRotate{Name: "k", Material: l.material(a)})
	l.self(a, l.certify("k", 1, "first"))
	want := func(leaves string) {
		t.Helper()
		var got []string
		for c := range l.machine.State().Expiring(l.now) {
			got = append(got, string(c.Leaf))
		}
		if strings.Join(got, " ") != leaves {
			t.Errorf("expiring: %q, want %q", got, leaves)
		}
	}
	want("")
	l.now += hour
	l.self(a, l.certify("other", 1, "of another key"))
	want("first")
	l.self(a, l.certify("k", 2, "second"))
	want("")
	l.self(a, &fsm.KeyState{Name: "k", Version: 2, Disable: true})
	want("first")
	l.self(a, &fsm.KeyState{Name: "k", Version: 1, Disable: true})
	want("")
}
