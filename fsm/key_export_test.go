package fsm_test

import (
	"bytes"
	"crypto/sha256"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// exportOf returns a ceremony request that hands out a version of a key.
func (l *lab) exportOf(name string, n uint64) *fsm.CeremonyRequest {
	l.t.Helper()
	key, ok := l.machine.State().Key(name)
	if !ok {
		l.t.Fatalf("no key %s", name)
	}
	version, _ := l.machine.State().Version(key.ID, n)
	o := l.open(fsm.CeremonyKeyExport, l.nodes[0])
	o.Export = &fsm.KeyExport{Key: key.ID, Name: name, N: n, Type: key.Type, Blob: sha256.Sum256(version.Material.Blob), To: l.alice.fingerprint()}
	return o
}

func TestKeyExport(t *testing.T) {
	l := ready(t, 2)
	a := l.nodes[0]
	l.createKey("k")
	with := func(change func(*fsm.CeremonyRequest)) func() fsm.Body {
		return func() fsm.Body {
			o := l.exportOf("k", 1)
			change(o)
			return l.openCommand(o, a)
		}
	}
	source := l.open(fsm.CeremonyDrill, a).Source
	l.refusals([]refusal{
		{"of nothing", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Export = nil })},
		{"in a drill", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Kind = fsm.CeremonyDrill; o.Source = source; l.addRecipients(o, a) })},
		{"with a recipient of shares", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { l.addRecipients(o, a) })},
		{"with a sharing", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Source = source })},
		{"another key's ID", fsm.NotFound, a, a, with(func(o *fsm.CeremonyRequest) { o.Export.Key[0]++ })},
		{"another name", fsm.NotFound, a, a, with(func(o *fsm.CeremonyRequest) { o.Export.Name = "other" })},
		{"another type", fsm.NotFound, a, a, with(func(o *fsm.CeremonyRequest) { o.Export.Type = hsm.AES256 })},
		{"no such version", fsm.NotFound, a, a, with(func(o *fsm.CeremonyRequest) { o.Export.N = 2 })},
		{"to nobody", fsm.NotAllowed, a, a, with(func(o *fsm.CeremonyRequest) { o.Export.To = dkek.Fingerprint{} })},
		{"to another node", fsm.NotAllowed, a, a, with(func(o *fsm.CeremonyRequest) { o.Export.To = l.nodes[1].fingerprint() })},
		{"another blob", fsm.Conflict, a, a, with(func(o *fsm.CeremonyRequest) { o.Export.Blob[0]++ })},
	})
	o := l.exportOf("k", 1)
	l.self(a, l.openCommand(o, a))
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess)) // nobody has approved it
	l.approve(o, l.alice)
	if version, err := l.machine.State().Exported(o.Export); err != nil || version.N != 1 {
		t.Errorf("%+v, %v", version, err)
	}
	l.self(l.nodes[1], l.close(o, l.nodes[1], fsm.OutcomeSuccess))
	row, _ := l.machine.State().Ceremony(o.Ceremony)
	if row.Outcome != fsm.OutcomeSuccess || len(row.Releases) > 0 {
		t.Errorf("%+v", row)
	}
	if cluster, _ := l.machine.State().Cluster(); cluster.ReshareDue != "" {
		t.Errorf("a reshare is due: %s", cluster.ReshareDue)
	}
	var actions []string
	for r := range l.machine.State().Audit(0) {
		if r.Target == "k@1" || r.Target == o.Ceremony.String() {
			actions = append(actions, r.Action)
		}
	}
	if want := "[ceremony open ceremony approve ceremony close key export]"; len(actions) != 4 || actions[3] != "key export" {
		t.Errorf("audit records %v, want %s", actions, want)
	}
}

// Each fetch of a wrapped key is recorded, not only the first. The record comes from the
// member that handed the key out: another member cannot submit that member's statement
// again. No other ceremony is closed twice, and none is closed again with another outcome.
func TestEveryFetchOfAnExportIsRecorded(t *testing.T) {
	l := ready(t, 2)
	a, b := l.nodes[0], l.nodes[1]
	l.createKey("k")
	o := l.exportOf("k", 1)
	o.Export.To = a.fingerprint() // for the program that a runs in
	l.openApproved(o)
	for range 3 {
		said := l.close(o, a, fsm.OutcomeSuccess)
		l.self(a, said)
		l.refused(fsm.NotAllowed, b, b, said)
	}
	records := map[string]int{}
	for r := range l.machine.State().Audit(0) {
		if r.Target == "k@1" || r.Target == o.Ceremony.String() {
			records[r.Action]++
		}
	}
	if records["key export"] != 3 || records["ceremony close"] != 1 {
		t.Errorf("%v", records)
	}
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeFailed))
	l.now = o.Expires
	l.refused(fsm.Expired, a, a, l.close(o, a, fsm.OutcomeSuccess))

	denied := l.exportOf("k", 1)
	l.openApproved(denied)
	l.must(l.alice, a, &fsm.CeremonyDeny{Ceremony: denied.Ceremony, Denial: l.approval(denied, l.alice, fsm.DomainDeny)})
	l.refused(fsm.WrongState, a, a, l.close(denied, a, fsm.OutcomeSuccess))
}

// A destroyed key is not handed out, even if its export was approved before.
func TestADestroyedKeyIsNotExported(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	key := l.createKey("k")
	o := l.exportOf("k", 1)
	l.openApproved(o)
	l.self(a, &fsm.KeyDelete{Name: "k", After: 1})
	if _, err := l.machine.State().Exported(o.Export); err != nil {
		t.Errorf("while its deletion can be taken back: %v", err)
	}
	l.now += time.Second.Milliseconds()
	l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{{Key: key.ID, N: 1}}})
	if _, err := l.machine.State().Exported(o.Export); err == nil {
		t.Error("it is let out")
	}
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess))
	late := l.open(fsm.CeremonyKeyExport, a)
	late.Export = o.Export
	l.refused(fsm.WrongState, a, a, l.openCommand(late, a))
}

// While not every member knows exports, the cluster refuses them, with the code that
// older builds use for what they cannot read.
func TestNoExportBeforeItsCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	l.createDKEK(1)
	l.createKey("k")
	o := l.exportOf("k", 1)
	l.refused(fsm.BadRequest, a, a, l.openCommand(o, a))
	drill := l.open(fsm.CeremonyDrill, a)
	drill.Export = o.Export
	l.addRecipients(drill, a)
	l.refused(fsm.BadRequest, a, a, l.openCommand(drill, a))
	l.self(a, &fsm.VersionRaise{Version: 2})
	l.self(a, l.openCommand(o, a))
}

// The signed bytes contain everything that is shown of an export, and are read as
// they were written.
func TestAnExportsOpenSaysWhatLeaves(t *testing.T) {
	l := ready(t, 1)
	l.createKey("k")
	o := l.exportOf("k", 1)
	encoded, err := fsm.EncodeCeremonyRequest(o)
	if err != nil {
		t.Fatal(err)
	}
	read, err := fsm.ParseCeremonyRequest(encoded)
	if err != nil || *read.Export != *o.Export || read.Kind.String() != "key-export" || read.Export.Blob == (dkek.Hash{}) {
		t.Errorf("%+v, %v", read, err)
	}
	if again, err := fsm.EncodeCeremonyRequest(read); err != nil || !bytes.Equal(again, encoded) {
		t.Errorf("%x, %v", again, err)
	}
}
