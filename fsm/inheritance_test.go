package fsm_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

func rebuildingLab(t testing.TB) *lab {
	l, first := newLab(t), newPerson("node-a")
	l.nodes = []person{first}
	l.self(first, l.rebuildInit(true, dkek.ClusterID{9}))
	l.report(first, "reused")
	l.self(first, &fsm.VersionRaise{Version: 13})
	return l
}

func (l *lab) inheritance(records ...fsm.InheritedRecord) [][]byte {
	batches, err := fsm.EncodeInheritedBatches(records)
	if err != nil {
		l.t.Fatal(err)
	}
	return batches
}

func (l *lab) inherit(records ...fsm.InheritedRecord) {
	for _, batch := range l.inheritance(records...) {
		l.must(l.alice, l.nodes[0], &fsm.Inherit{Batch: batch})
	}
}

func (l *lab) endOfRebuild() *fsm.CeremonyRequest {
	o := l.policyChange(fsm.Policy{}, false)
	o.Proposal.Approvals, o.Proposal.EndsRebuild = 1, true
	return o
}

func destroyedRecord(name string, n uint64) fsm.InheritedRecord {
	request := fsm.FingerprintOf(fmt.Append(nil, name, "@", n))
	return fsm.InheritedRecord{Destroyed: &fsm.DestroyedVersion{
		Key:     &fsm.Key{Name: name, Type: hsm.AES256, Usage: fsm.Encrypt, Newest: n},
		Version: &fsm.Version{N: n, State: fsm.Destroyed, Request: fsm.RequestID(request[:16])},
	}}
}

func sampleRecords() []fsm.InheritedRecord {
	return []fsm.InheritedRecord{
		{Origin: dkek.ClusterID{8}},
		{Operator: new(newPerson("leaver").operator())},
		{Operator: new(newPerson("alice").operator())},
		{RemovedMember: newPerson("stolen").fingerprint()},
		{RemovedClient: &fsm.RemovedClient{Name: "web", Fingerprint: dkek.Fingerprint{1}}},
		{Device: &fsm.FormerDevice{Serial: "reused", KCV: labKCV}},
		{Device: &fsm.FormerDevice{Serial: "shelved", KCV: labKCV, Kept: "in the safe"}},
		{Files: &fsm.DKEKFiles{KCV: labKCV}},
		destroyedRecord("old", 2),
	}
}

// rebuildStory is a finished rebuild that has inherited sampleRecords.
func rebuildStory(t testing.TB) *lab {
	l := rebuildingLab(t)
	l.inherit(sampleRecords()...)
	l.openApproved(l.endOfRebuild())
	return l
}

func (l *lab) reloadSnapshot() *fsm.View {
	var snapshot bytes.Buffer
	if _, err := l.machine.Snapshot().WriteTo(&snapshot); err != nil {
		l.t.Fatal(err)
	}
	if err := l.machine.Restore(&snapshot); err != nil {
		l.t.Fatal(err)
	}
	return l.machine.State()
}

func TestInheritedRecordsSurviveASnapshot(t *testing.T) {
	l := rebuildStory(t)
	v := l.reloadSnapshot()
	if v.OriginID() != (dkek.ClusterID{8}) || len(v.RemovedClients()) != 1 || len(v.DKEKFiles()) != 1 {
		t.Errorf("origin %v, removed clients %v, files %v", v.OriginID(), v.RemovedClients(), v.DKEKFiles())
	}
	if got := v.RemovedOperators(); len(got) != 1 || got[0].Name != "leaver" {
		t.Errorf("removed operators: %v", got)
	}
	if got := slices.Collect(v.FormerDevices()); len(got) != 1 || got[0].Kept == "" {
		t.Errorf("former devices: %v", got)
	}
	if key, ok := v.Key("old"); !ok || !v.KeyDeleted(key) || v.LiveKeys() != 0 {
		t.Errorf("destroyed key: %+v", key)
	}
	l.refused(fsm.Exists, l.alice, l.nodes[0],
		&fsm.ClientAdd{Name: "x", Role: fsm.RoleAuditor, Fingerprint: newPerson("stolen").fingerprint()})
}

func TestInheritRequiresAnOperatorAndAnUndecidedRebuild(t *testing.T) {
	l := rebuildingLab(t)
	node, end := l.nodes[0], l.endOfRebuild()
	l.refused(fsm.NotAllowed, node, node, &fsm.Inherit{})
	l.self(node, l.openCommand(end, node))
	l.refused(fsm.WrongState, l.alice, node, &fsm.Inherit{})
	l.approve(end, l.alice)
	l.refused(fsm.NotAllowed, l.alice, node, &fsm.Inherit{})
}

func TestInheritRefusesInvalidRecords(t *testing.T) {
	l := rebuildingLab(t)
	l.inherit(destroyedRecord("k", 1))
	live, sameNumber, sameRequest := destroyedRecord("k", 2), destroyedRecord("k", 1), destroyedRecord("k", 1)
	live.Destroyed.Version.State = fsm.Enabled
	sameNumber.Destroyed.Version.Request[0]++
	sameRequest.Destroyed.Version.N++
	for code, records := range map[fsm.Code][]fsm.InheritedRecord{
		fsm.Exists: {sameNumber, sameRequest},
		fsm.BadRequest: {
			live, destroyedRecord("k", 0), destroyedRecord("a b", 1), {Destroyed: &fsm.DestroyedVersion{}},
			{Device: &fsm.FormerDevice{Serial: "no-kcv"}}, {Operator: &fsm.Operator{Name: "two\nlines"}},
		},
	} {
		for _, r := range records {
			l.refused(code, l.alice, l.nodes[0], &fsm.Inherit{Batch: l.inheritance(r)[0]})
		}
	}
}

// A time that JSON cannot represent would make every later status or key list fail.
func TestInheritRefusesTimesThatTheAPICannotEncode(t *testing.T) {
	l := rebuildingLab(t)
	for _, millis := range []int64{-1 << 50, 1 << 50} {
		key, version, imported := destroyedRecord("a", 1), destroyedRecord("b", 1), destroyedRecord("c", 1)
		key.Destroyed.Key.Created = millis
		version.Destroyed.Version.Created = millis
		imported.Destroyed.Version.Imported = &fsm.Imported{Created: millis}
		for _, r := range []fsm.InheritedRecord{
			key, version, imported,
			{Files: &fsm.DKEKFiles{KCV: labKCV, Time: millis}}, {Device: &fsm.FormerDevice{KCV: labKCV, Time: millis}},
		} {
			l.refused(fsm.BadRequest, l.alice, l.nodes[0], &fsm.Inherit{Batch: l.inheritance(r)[0]})
		}
	}
}

func TestBatchesAreInheritedInAnyOrder(t *testing.T) {
	testtier.Long(t)
	l, random := rebuildingLab(t), rand.New(rand.NewPCG(1, 2))
	var destroyed []fsm.InheritedRecord
	for n := range uint64(2500) {
		destroyed = append(destroyed, destroyedRecord(fmt.Sprint("k", random.IntN(2)), n+1))
	}
	all := l.inheritance(append(destroyed, fsm.InheritedRecord{Origin: dkek.ClusterID{8}})...)
	for sent := map[int]bool{}; len(sent) < len(all); {
		i := random.IntN(len(all))
		sent[i] = true
		l.must(l.alice, l.nodes[0], &fsm.Inherit{Batch: all[i]})
		if matches := fsm.HasInheritedExactly(l.machine.State(), all); matches != (len(sent) == len(all)) {
			t.Fatalf("after %d of %d batches, the state has them all: %t", len(sent), len(all), matches)
		}
	}
	l.must(l.alice, l.nodes[0], &fsm.Inherit{})
	l.openApproved(l.endOfRebuild())
	v := l.machine.State()
	if !fsm.HasInheritedExactly(v, l.inheritance(destroyed...)) || v.OriginID() != cluster {
		t.Error("discarding must remove exactly the batches without destroyed versions")
	}
	if v.Count(fsm.TableTombstones) != len(destroyed) || v.LiveKeys() != 0 {
		t.Errorf("%d tombstones and %d live keys", v.Count(fsm.TableTombstones), v.LiveKeys())
	}
}

// No batch may prevent the end of the rebuild, or leave a state whose snapshot cannot be read.
func FuzzInherit(f *testing.F) {
	for _, batch := range newLab(f).inheritance(sampleRecords()...) {
		f.Add(batch)
	}
	f.Fuzz(func(t *testing.T, batch []byte) {
		l := rebuildingLab(t)
		l.apply(l.as(l.alice, l.nodes[0], &fsm.Inherit{Batch: batch[:min(len(batch), fsm.MaxCommandBytes/2)]}))
		l.openApproved(l.endOfRebuild())
		if v := l.reloadSnapshot(); v.Rebuilding() || v.LiveKeys() != 0 {
			t.Errorf("rebuilding: %t, live keys: %d", v.Rebuilding(), v.LiveKeys())
		}
	})
}
