package fsm_test

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// continueFrom makes v the lab's state, by way of a snapshot.
func (l *lab) continueFrom(v *fsm.View) {
	l.t.Helper()
	var snapshot bytes.Buffer
	if _, err := v.Snapshot().WriteTo(&snapshot); err != nil {
		l.t.Fatal(err)
	}
	l.machine = fsm.New()
	if err := l.machine.Restore(&snapshot); err != nil {
		l.t.Fatal(err)
	}
	l.index = v.Index()
}

// incarnationTerms returns the terms of a restore of the lab's state at the lab's time.
func (l *lab) incarnationTerms() fsm.IncarnationTerms {
	v := l.machine.State()
	first := fsm.FirstPosition(l.now, fsm.LogPosition{Incarnation: v.Incarnation(), Index: v.Index()})
	return fsm.IncarnationTerms{Time: l.now, Incarnation: first.Incarnation, Index: first.Index, Reason: "fire"}
}

func (l *lab) startIncarnation(terms fsm.IncarnationTerms) *fsm.View {
	l.t.Helper()
	v, err := l.machine.State().StartIncarnation(terms)
	if err != nil {
		l.t.Fatal(err)
	}
	if err := errors.Join(v.Validate(), fsm.CheckDerived(v)); err != nil {
		l.t.Fatal(err)
	}
	l.continueFrom(v)
	return v
}

func TestIncarnationStartsWithoutAnyOldMember(t *testing.T) {
	l := ready(t, 3)
	a := l.nodes[0]
	l.filled(a, "node-a-device")
	key, doomed := l.createKey("k"), l.createKey("doomed")
	l.self(a, &fsm.KeySchedule{Name: "k", Every: 100 * time.Hour.Milliseconds()})
	l.self(a, &fsm.KeyMarkedState{Change: fsm.KeyState{Name: "k", Version: 1, Disable: true}, Mark: "m"})
	l.self(a, &fsm.KeyDelete{Name: "doomed", After: 1000})
	l.tokenBy(l.alice, "spare")
	drill := l.drill()
	l.openApproved(drill)
	before := l.machine.State()

	x, y := newPerson("node-x"), newPerson("node-y")
	successor := newMember(x)
	successor.Name, successor.Addr = a.name, a.address()
	terms := l.incarnationTerms()
	terms.Joining = []fsm.NewMember{successor, newMember(y)}
	terms.Lost = []dkek.NodeID{a.id, l.nodes[1].id, l.nodes[2].id, {9} /* never a member */}
	v := l.startIncarnation(terms)

	for m := range v.Members() {
		if !m.Voter || (m.ID != x.id && m.ID != y.id) {
			t.Errorf("member %+v", m)
		}
	}
	if v.Count(fsm.TableMembers) != 2 || v.Count(fsm.TableRemoved) != 3 || v.Count(fsm.TableTokens) != 0 {
		t.Errorf("row counts %v", v.Snapshot().Header().Counts)
	}
	l.wantFormer("node-a-device 1 ")
	l.wantOutcome(drill, fsm.OutcomeVoid)
	version, _ := v.Version(key.ID, 1)
	if version.State != fsm.Disabled || version.Mark != "" || version.Imported != nil || v.Coverage(key.ID, 1) != nil {
		t.Errorf("version %+v, held by %v", version, v.Coverage(key.ID, 1))
	}
	if pending, _ := v.Version(doomed.ID, 1); pending.DeleteAfter != terms.Time+fsm.DefaultDeleteWait.Milliseconds() {
		t.Errorf("the deletion is due at %d", pending.DeleteAfter)
	}
	if _, ok := v.Schedule(key.ID); !ok || !v.Contains(before) {
		t.Error("the schedule or the history is lost")
	}
	records := slices.Collect(v.Audit(0))
	if last := records[len(records)-1]; last.Action != fsm.AuditActionRestore || last.Index != terms.Index {
		t.Errorf("the last audit record is %+v", last)
	}
	if v.Index() != terms.Index || v.Time() != terms.Time || v.Incarnation() != uint64(terms.Time/1000) {
		t.Errorf("header %+v", v.Snapshot().Header())
	}

	slices.Reverse(terms.Joining)
	slices.Reverse(terms.Lost)
	if again, err := before.StartIncarnation(terms); err != nil || again.ContentHash() != v.ContentHash() {
		t.Errorf("the result depends on the order of the terms: %v", err)
	}
}

func TestIncarnationRaisesTheCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	l.self(a, &fsm.MemberReport{Node: a.id, ReadsTo: 1})
	app := l.addRotatingClient()
	for version := uint64(2); version <= 12; version++ {
		l.self(a, &fsm.MemberReport{Node: a.id, ReadsTo: version})
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: app.fingerprint()})
	v := l.startIncarnation(l.incarnationTerms())
	if v.CommandVersion() != 15 || v.CommonVersion() != 15 || v.Count(fsm.TableRemovedClients) != 1 {
		t.Errorf("version %d, members at %d, %d removed clients",
			v.CommandVersion(), v.CommonVersion(), v.Count(fsm.TableRemovedClients))
	}
}

func TestIncarnationContinuesWithALaterSharing(t *testing.T) {
	l := ready(t, 3)
	before := l.machine.State()
	later := l.reshared()
	l.continueFrom(before)
	terms := l.incarnationTerms()
	terms.Sharings, _ = fsm.EncodeSharings(new(later.Sharing()), nil)
	if _, err := before.StartIncarnation(terms); !errors.Is(err, fsm.Conflict) {
		t.Errorf("with a sharing above the known epochs: %v", err)
	}
	terms.Epoch = 5
	if row, _ := l.startIncarnation(terms).Cluster(); row.Proven != later.Ref() || row.Epoch != 6 {
		t.Errorf("%+v", row)
	}
}

func TestIncarnationRefusesInvalidTerms(t *testing.T) {
	l := ready(t, 1)
	a, v := l.nodes[0], l.machine.State()
	for name, change := range map[string]func(*fsm.IncarnationTerms){
		"a clock in 1970":      func(terms *fsm.IncarnationTerms) { terms.Time = 60_000 },
		"a clock in 2101":      func(terms *fsm.IncarnationTerms) { terms.Time = inYear(2101) },
		"the same incarnation": func(terms *fsm.IncarnationTerms) { terms.Incarnation = 1 },
		"a huge incarnation":   func(terms *fsm.IncarnationTerms) { terms.Incarnation = fsm.MaxIncarnation + 1 },
		"the same index":       func(terms *fsm.IncarnationTerms) { terms.Index = v.Index() },
		"a huge epoch":         func(terms *fsm.IncarnationTerms) { terms.Epoch = 1 << 63 },
		"no member":            func(terms *fsm.IncarnationTerms) { terms.Lost = []dkek.NodeID{a.id} },
		"a lost node joins": func(terms *fsm.IncarnationTerms) {
			terms.Lost, terms.Joining = []dkek.NodeID{a.id}, []fsm.NewMember{newMember(a)}
		},
		"an operator joins": func(terms *fsm.IncarnationTerms) { terms.Joining = []fsm.NewMember{newMember(l.alice)} },
	} {
		terms := l.incarnationTerms()
		change(&terms)
		if _, err := v.StartIncarnation(terms); err == nil {
			t.Errorf("%s: accepted", name)
		}
	}
}

func TestIncarnationTermsDetermineTheKindOfLog(t *testing.T) {
	l := ready(t, 3)
	v := l.machine.State()
	for _, hosted := range []bool{true, false} {
		terms := l.incarnationTerms()
		terms.Hosted, terms.Incarnation, terms.Index = hosted, v.Incarnation()+1, v.Index()+100
		var err error
		if v, err = v.StartIncarnation(terms); err != nil {
			t.Fatal(err)
		}
		if cluster, _ := v.Cluster(); cluster.Hosted != hosted || (cluster.IndexOffset == terms.Index) != hosted {
			t.Errorf("hosted %v: got %v with the offset %d", hosted, cluster.Hosted, cluster.IndexOffset)
		}
	}
}

func TestIncarnationRecordsTheDevicesOfStolenNodesAsLost(t *testing.T) {
	l := ready(t, 3)
	l.filled(l.nodes[0], "stolen")
	l.filled(l.nodes[1], "burnt")
	terms := l.incarnationTerms()
	terms.Stolen = []dkek.NodeID{l.nodes[0].id, {9}} // the second node joined after the state
	terms.Lost = append([]dkek.NodeID{l.nodes[1].id}, terms.Stolen...)
	var lost []string
	for device := range l.startIncarnation(terms).FormerDevices() {
		if device.Lost != "" {
			lost = append(lost, device.Serial)
		}
	}
	if !slices.Equal(lost, []string{"", "stolen"}) {
		t.Errorf("the lost devices are %q", lost)
	}
}
