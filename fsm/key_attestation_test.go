package fsm_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// attest returns the command for the first version of a key.
func (l *lab) attest(name, statement string) *fsm.KeyAttest {
	key, _ := l.machine.State().Key(name)
	version, _ := l.machine.State().Version(key.ID, 1)
	return fsm.NewKeyAttest(version, hsm.Attestation{Format: "f", Statement: []byte(statement), Chain: []byte("card")})
}

func (l *lab) wantAttestations(name, want string, chains int) {
	l.t.Helper()
	view := l.machine.State()
	got := fmt.Sprintf("%s", view.Attestations(l.attest(name, "").Version))
	if got != want || view.Count(fsm.TableIssuers) != chains {
		l.t.Errorf("%s has %s, with %d chains: want %s and %d", name, got, view.Count(fsm.TableIssuers), want, chains)
	}
}

func TestAttestationsShareAChainAndGoWithTheirVersion(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	for _, name := range []string{"x", "y"} {
		l.createKey(name)
		l.self(a, l.attest(name, name))
		l.self(a, l.attest(name, name))
	}
	for i, name := range []string{"x", "y"} {
		l.self(a, &fsm.KeyDelete{Name: name, After: 1})
		l.wantAttestations(name, "[{f "+name+" card}]", 1)
		l.now++
		l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{l.attest(name, "").Version}})
		l.wantAttestations(name, "[]", 1-i)
		l.refused(fsm.WrongState, a, a, l.attest(name, "late"))
	}
}

func TestNoMemberDisplacesAnAttestation(t *testing.T) {
	l := ready(t, 2)
	maker, liar := l.nodes[0], l.nodes[1]
	l.createKey("k")
	l.refused(fsm.NotAllowed, liar, liar, l.attest("k", "false"))
	l.refused(fsm.NotAllowed, l.alice, maker, l.attest("k", "false"))
	l.report(maker, "another device") // the first one may now be anywhere
	early := l.attest("k", "true")
	early.Chain = []byte("forged")
	l.self(liar, early)
	l.self(maker, l.attest("k", "true"))
	l.refused(fsm.TooMany, liar, liar, l.attest("k", "more"))
	l.refused(fsm.TooMany, maker, maker, l.attest("k", "changed"))
	l.wantAttestations("k", "[{f true forged} {f true card}]", 2)
}

func TestAttestationsAreBounded(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.must(l.alice, a, l.keyImport("aes", 1))
	l.refused(fsm.BadRequest, a, a, l.attest("aes", "s"))
	pair := l.keyImport("k", 2)
	pair.Type, pair.Usage, pair.Material, pair.Import.Mark = l.keyCreate("k").Type, fsm.Sign, l.material(a), nil
	l.must(l.alice, a, pair)
	l.refused(fsm.NotAllowed, newPerson("stranger"), a, l.attest("k", "s"))
	l.refused(fsm.BadRequest, a, a, l.attest("k", ""))
	l.refused(fsm.BadRequest, a, a, l.attest("k", strings.Repeat("s", fsm.MaxAttestationBytes+1)))
	other := l.attest("k", "s")
	other.Public[0]++
	l.refused(fsm.NotFound, a, a, other)
	for i := range fsm.MaxAttestations / fsm.MaxAttestationsPerMember {
		member := l.join(fmt.Sprint("member-", i))
		for j := range fsm.MaxAttestationsPerMember {
			l.must(l.alice, member, l.attest("k", fmt.Sprint(i, j)))
		}
		l.refused(fsm.TooMany, l.alice, member, l.attest("k", "more"))
	}
	l.refused(fsm.TooMany, l.alice, l.join("last"), l.attest("k", "more"))
	l.must(l.alice, a, l.attest("k", "through the importing node"))
}
