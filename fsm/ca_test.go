package fsm_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

const dayMillis = 24 * hour

// issuing returns the command that records a certificate of version 1, which is valid from now on.
func (l *lab) issuing(name, serial string, days int64) *fsm.CAIssue {
	facts := fsm.CertificateFacts{Serial: serial, Subject: "CN=x", NotBefore: l.now, NotAfter: l.now + days*dayMillis}
	return &fsm.CAIssue{Name: name, Version: 1, Facts: facts}
}

// revoking returns the command that records the next CRL of version 1. A serial number that ends in "?" is on hold.
func (l *lab) revoking(name string, serials ...string) *fsm.CARevoke {
	state := l.machine.State()
	key, _ := state.Key(name)
	revision := state.CA(key.ID).Revision
	command := &fsm.CARevoke{Name: name, Version: 1, Revision: revision,
		Header: fsm.CRLHeader{Number: []byte{byte(revision + 1)}, ThisUpdate: l.now, NextUpdate: l.now + dayMillis}}
	for _, text := range serials {
		serial, isHold := strings.CutSuffix(text, "?")
		command.Entries = append(command.Entries, fsm.CRLEntry{Serial: serial, DER: []byte(text), Hold: isHold})
	}
	return command
}

func wantRecords(t *testing.T, v *fsm.View, name, want string) {
	t.Helper()
	key, _ := v.Key(name)
	var issued, revoked []string
	for c := range v.IssuedCertificates(key.ID, "") {
		issued = append(issued, c.Facts.Serial)
	}
	for r := range v.Revocations(key.ID, "") {
		revoked = append(revoked, string(r.Entry.DER))
	}
	ca := v.CA(key.ID)
	if got := fmt.Sprint("issued ", issued, ", revoked ", revoked); got != want {
		t.Errorf("%s, want %s", got, want)
	} else if ca.NumIssued != len(issued) || ca.NumRevoked != len(revoked) {
		t.Errorf("%s, but the counts are %+v", got, ca)
	}
}

func TestOnlyHoldsLeaveTheRevocations(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("ca")
	l.createKey("other")
	stale := l.revoking("ca", "9")
	l.self(a, l.revoking("ca", "1", "2?", "3?"))
	l.self(a, l.revoking("other", "7"))
	stale.Header.Number = []byte{100}
	l.refused(fsm.Conflict, a, a, stale)

	repeated := l.revoking("ca")
	repeated.Header.Number = []byte{1}
	l.refused(fsm.BadRequest, a, a, repeated)
	l.refused(fsm.NotAllowed, a, a, l.revoking("ca", "1?"))
	release := l.revoking("ca", "3")
	release.Released = []string{"1"}
	l.refused(fsm.NotAllowed, a, a, release)
	release.Released = []string{"2"}
	l.self(a, release)
	wantRecords(t, l.machine.State(), "ca", "issued [], revoked [1 3]")
}

// Some CAs have issued negative serial numbers. The records spell them as --revoke accepts them.
func TestTheAuditLogSpellsANegativeSerialNumber(t *testing.T) {
	l := ready(t, 1)
	l.createKey("ca")
	records := l.recordsOf(func() {
		l.self(l.nodes[0], l.issuing("ca", "-5", 1))
		l.self(l.nodes[0], l.revoking("ca", "-5"))
	})
	if len(records) < 2 {
		t.Fatalf("got %d records, want those of the certificate and of its revocation", len(records))
	}
	for _, r := range records[:2] {
		if text := fmt.Sprintf("%+v", *r); !strings.Contains(text, "-0x5") || strings.Contains(text, "0x-5") {
			t.Errorf("want -0x5 in %s", text)
		}
	}
}

func TestOnlySignersAddToTheRecords(t *testing.T) {
	l := ready(t, 1)
	a, manager := l.nodes[0], newPerson("manager")
	l.createKey("ca")
	l.must(l.alice, a, &fsm.ClientAdd{Name: "manager", Fingerprint: fsm.FingerprintOf(manager.public), Role: fsm.RoleUser,
		Prefixes: []string{"ca"}, Verbs: fsm.Manage | fsm.List})
	l.refused(fsm.NotAllowed, manager, a, l.issuing("ca", "1", 1))
	l.refused(fsm.NotAllowed, manager, a, l.revoking("ca", "1"))
	l.self(a, &fsm.KeyState{Name: "ca", Disable: true})
	l.refused(fsm.WrongState, l.alice, a, l.revoking("ca", "1"))
}

func TestAKeyFromBeforeTheRecordsHasAnUnknownPast(t *testing.T) {
	l := readyAt(t, fsm.CARecordsSince-1, 1)
	a := l.nodes[0]
	isKnown := func(name string) bool {
		state := l.machine.State()
		key, _ := state.Key(name)
		version, _ := state.Version(key.ID, 1)
		return state.KnowsRevocations(key, version)
	}
	l.createKey("old")
	l.self(a, &fsm.VersionRaise{Version: fsm.CARecordsSince})
	l.createKey("new")
	part := l.revoking("old", "1")
	part.Incomplete = true
	l.self(a, part)
	if isKnown("old") || !isKnown("new") {
		t.Errorf("the past of the old key is known: %v; that of the new key: %v", isKnown("old"), isKnown("new"))
	}
	if l.self(a, l.revoking("old", "2")); !isKnown("old") {
		t.Error("the past is unknown after a whole CRL")
	}
}

func TestOneJumpOfTheClockDropsNoRecord(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("ca")
	l.self(a, l.issuing("ca", "1", 1))
	l.self(a, l.issuing("ca", "2", 365))
	l.self(a, l.revoking("ca", "1"))
	l.now += 3650 * dayMillis
	l.self(a, l.issuing("ca", "3", 1))
	l.self(a, l.issuing("ca", "4", 1))
	wantRecords(t, l.machine.State(), "ca", "issued [1 2 3 4], revoked [1]")

	l.now += (fsm.IssuedRetention / 2).Milliseconds()
	l.self(a, l.issuing("ca", "5", 1))
	wantRecords(t, l.machine.State(), "ca", "issued [2 3 4 5], revoked [1]")
}

func TestAFullCARevokesButDoesNotIssue(t *testing.T) {
	l := ready(t, 1)
	a, key := l.nodes[0], l.createKey("ca")
	l.machine = fsm.MachineAt(fsm.WithCA(l.machine.State(), fsm.CA{Key: key.ID, NumIssued: fsm.MaxIssuedCertificates - 1}))
	l.self(a, l.issuing("ca", "1", 1))
	for i, want := range []uint64{0, 0, 1} { // the first record is dropped after 91 days
		if got := l.must(a, a, l.issuing("ca", "2", 1)).Value.Number; got != want {
			t.Errorf("after %d days, the result is %d", 50*i, got)
		}
		l.now += 50 * dayMillis
	}
	l.self(a, l.revoking("ca", "1"))
}

func TestAMergeUnitesTheRecordsOfACA(t *testing.T) {
	l := ready(t, 1)
	a, key := l.nodes[0], l.createKey("ca")
	l.self(a, l.revoking("ca", "1?", "2?", "3?"))
	other := l.branch(1)
	release := l.revoking("ca", "4")
	release.Released = []string{"1"}
	l.self(a, release)
	l.self(a, l.issuing("ca", "a", 1))
	other.self(a, other.issuing("ca", "b", 1))
	other.self(a, other.revoking("ca", "2"))
	other.self(a, other.revoking("ca", "5"))

	for _, states := range [][]*fsm.View{{l.machine.State(), other.machine.State()}, {other.machine.State(), l.machine.State()}} {
		merged, report, err := fsm.Merge(states[0], states[1:], fsm.MergeOptions{ReinstateAll: true})
		if err != nil {
			t.Fatal(err)
		}
		wantRecords(t, merged, "ca", "issued [a b], revoked [1? 2 3? 4 5]")
		if states[0] == l.machine.State() {
			wantEffects(t, report, "certificate revoked ca 0x1", "certificate revoked ca 0x2", "certificate revoked ca 0x5")
		}
		if number := merged.NewestCRL(key.ID).Header.Number; !slices.Equal(number, []byte{3}) {
			t.Errorf("the last CRL has the number %v", number)
		}
	}
}
