package fsm_test

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// restoreStatement restores the lab's state, and returns the statement for the result.
func (l *lab) restoreStatement() *fsm.RestoreStatement {
	l.t.Helper()
	v := l.startIncarnation(l.incarnationTerms())
	s := &fsm.RestoreStatement{
		Cluster: cluster, Incarnation: v.Incarnation(), State: v.ContentHash(),
		Time: v.Time(), Expires: v.Time() + time.Hour.Milliseconds(), Index: v.Index(), Term: 7,
	}
	for m := range v.Members() {
		s.Nodes = append(s.Nodes, fsm.RestoreNode{ID: m.ID, Public: m.Public})
	}
	return s
}

func TestRestoreStatementNeedsTheOperators(t *testing.T) {
	l := ready(t, 1)
	l.govern(2, l.alice, l.bob)
	encoded, err := fsm.EncodeRestoreStatement(l.restoreStatement())
	if err != nil {
		t.Fatal(err)
	}
	sign := func(p person, domain fsm.Domain) fsm.Approval {
		signature, err := fsm.SignPrehashed(p.key, domain, encoded)
		if err != nil {
			t.Fatal(err)
		}
		return fsm.Approval{Operator: p.fingerprint(), Signature: signature}
	}
	row, _ := l.machine.State().Cluster()
	alice, bob := sign(l.alice, fsm.DomainRestore), sign(l.bob, fsm.DomainRestore)
	if _, err := fsm.VerifyRestoreStatement(row.Operators, encoded, []fsm.Approval{alice, bob}); err != nil {
		t.Error(err)
	}
	for name, second := range map[string]fsm.Approval{
		"the same operator": alice,
		"a node":            sign(l.nodes[0], fsm.DomainRestore),
		"another domain":    sign(l.bob, fsm.DomainRecover),
	} {
		_, err := fsm.VerifyRestoreStatement(row.Operators, encoded, []fsm.Approval{alice, second})
		if !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("%s: %v", name, err)
		}
	}
	other := row.Operators
	other.Cluster[0]++
	if _, err := fsm.VerifyRestoreStatement(other, encoded, []fsm.Approval{alice, bob}); !errors.Is(err, fsm.Conflict) {
		t.Errorf("for another cluster: %v", err)
	}
}

func TestRestoreStatementBindsItsStateAndTime(t *testing.T) {
	l := ready(t, 2)
	key := *l.createKey("k")
	s := l.restoreStatement()
	v := l.machine.State()
	check := func(s fsm.RestoreStatement, v *fsm.View) error {
		_, err := fsm.EncodeRestoreStatement(&s)
		return errors.Join(err, s.CheckTime(time.UnixMilli(l.now)), s.CheckState(v))
	}
	if err := check(*s, v); err != nil {
		t.Fatal(err)
	}
	for name, change := range map[string]func(*fsm.RestoreStatement){
		"another index":       func(s *fsm.RestoreStatement) { s.Index++ },
		"another incarnation": func(s *fsm.RestoreStatement) { s.Incarnation++ },
		"an unlisted member":  func(s *fsm.RestoreStatement) { s.Nodes = s.Nodes[:1] },
		"a node twice":        func(s *fsm.RestoreStatement) { s.Nodes = []fsm.RestoreNode{s.Nodes[0], s.Nodes[0]} },
		"a lost member":       func(s *fsm.RestoreStatement) { s.Lost = []dkek.NodeID{s.Nodes[0].ID} },
		"a stolen member":     func(s *fsm.RestoreStatement) { s.Stolen = []dkek.NodeID{s.Nodes[0].ID} },
		"a late expiry":       func(s *fsm.RestoreStatement) { s.Expires += fsm.MaxCeremonyTTL.Milliseconds() },
		"a huge term":         func(s *fsm.RestoreStatement) { s.Term = 1 << 62 },
		"another node key": func(s *fsm.RestoreStatement) {
			s.Nodes = []fsm.RestoreNode{s.Nodes[0], {ID: s.Nodes[1].ID, Public: l.bob.public}}
		},
	} {
		changed := *s
		change(&changed)
		if check(changed, v) == nil {
			t.Errorf("%s: accepted", name)
		}
	}
	if s.CheckTime(time.UnixMilli(s.Expires+1)) == nil || s.CheckTime(time.UnixMilli(s.Time).Add(-time.Hour)) == nil {
		t.Error("the statement is valid after its expiry, or an hour before its time")
	}

	key.Usage = fsm.Verify
	if check(*s, fsm.WithDigestOf(fsm.WithRow(v, &key), v)) == nil {
		t.Error("another state with the same digest is accepted")
	}
	key.Newest = 2
	invalid := fsm.WithRow(v, &key)
	s.State = invalid.ContentHash()
	if check(*s, invalid) == nil {
		t.Error("an invalid state is accepted")
	}
}

// FuzzRestoreStatement checks that a statement which is parsed encodes to the same bytes.
func FuzzRestoreStatement(f *testing.F) {
	seed, err := fsm.EncodeRestoreStatement(ready(f, 2).restoreStatement())
	if err != nil {
		f.Fatal(err)
	}
	f.Add(seed)
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := fsm.ParseRestoreStatement(data)
		if err != nil {
			return
		}
		if again, err := fsm.EncodeRestoreStatement(s); err != nil || !bytes.Equal(again, data) {
			t.Fatalf("read %x, would write %x: %v", data, again, err)
		}
	})
}
