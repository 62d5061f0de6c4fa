package fsm_test

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func TestTimeNeverRunsBackwards(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("k")
	before := l.machine.State().Time()
	early := l.as(a, a, &fsm.KeyDelete{Name: "k", After: 1000})
	early.Time = 1 // a leader whose clock is half a century behind
	if r := l.apply(early); r.Err != nil {
		t.Fatal(r.Err)
	}
	key, _ := l.machine.State().Key("k")
	v, _ := l.machine.State().Version(key.ID, 1)
	if now := l.machine.State().Time(); now != before || v.DeleteAfter != before+1000 {
		t.Errorf("time %d after %d, due at %d", now, before, v.DeleteAfter)
	}
	unstamped := l.as(a, a, &fsm.KeyUndelete{Name: "k"})
	unstamped.Time = 0
	if r := l.apply(unstamped); r.Err == nil || r.Err.Code != fsm.BadRequest {
		t.Errorf("without a stamp: %v", r.Err)
	}
	nameless := l.as(a, a, &fsm.KeyUndelete{Name: "k"})
	nameless.Request = fsm.RequestID{}
	if r := l.apply(nameless); r.Err == nil || r.Err.Code != fsm.BadRequest {
		t.Errorf("without a request ID: %v", r.Err)
	}
}

func TestRefusalsAreRememberedToo(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	undelete := l.as(a, a, &fsm.KeyUndelete{Name: "k"})
	first := l.apply(undelete)
	l.createKey("k")
	l.self(a, &fsm.KeyDelete{Name: "k"})
	again := l.apply(undelete)
	if first.Err == nil || !again.Repeated || again.Err == nil || *again.Err != *first.Err {
		t.Errorf("first %v, again %+v", first.Err, again)
	}
	other := undelete
	other.Body = &fsm.KeyDelete{Name: "k"}
	if r := l.apply(other); r.Err == nil || r.Err.Code != fsm.Conflict || len(r.Changes) > 0 {
		t.Errorf("another command under the same request: %+v", r)
	}
}

// The text of a refusal is not part of the state: builds may word it differently.
func TestRefusalsWordsAreNoState(t *testing.T) {
	row := fsm.RequestRow{ID: fsm.RequestID{1}, Index: 7, Code: fsm.Conflict, Message: "one way"}
	one := fsm.HashRow(&row)
	row.Message = "another way to say so"
	if other := fsm.HashRow(&row); other != one {
		t.Error("the words of a refusal are part of the state's digest")
	}
	row.Code = fsm.NotFound
	if other := fsm.HashRow(&row); other == one {
		t.Error("the code of a refusal is not part of the state's digest")
	}
}

// Only the newest requests are remembered, by their place in the log. A key's row
// always remembers its own request.
func TestOldRequestsAreForgotten(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("applies 100,000 commands")
	}
	l := ready(t, 1)
	a := l.nodes[0]
	create := l.as(a, a, l.keyCreate("k"))
	l.apply(create)
	token := l.as(l.alice, a, &fsm.TokenRemove{}) // refused
	l.apply(token)
	for range fsm.MaxRetainedRequests {
		c := l.as(a, a, &fsm.MemberPromote{Node: a.id})
		encoded, err := fsm.Encode(c)
		if err != nil {
			t.Fatal(err)
		}
		l.index++
		if r := l.machine.Apply(l.index, encoded); r.Err != nil || r.Fatal != nil {
			t.Fatalf("%+v", r)
		}
	}
	if n := l.machine.State().Count(fsm.TableRequests); n != fsm.MaxRetainedRequests {
		t.Errorf("%d requests are remembered", n)
	}
	if r := l.apply(token); r.Repeated {
		t.Error("the oldest request is still remembered")
	}
	if r := l.apply(create); r.Err != nil || r.Value.Number != 1 {
		t.Errorf("a create, again after all that: %+v", r)
	}
	if n := l.machine.State().Count(fsm.TableKeys); n != 1 {
		t.Errorf("%d keys", n)
	}
}

func TestAuditKeepsTheNewestAndTheChain(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("applies 10,000 commands")
	}
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("k")
	for range fsm.MaxAuditRecords {
		encoded, err := fsm.Encode(l.as(a, a, &fsm.KeyState{Name: "k"}))
		if err != nil {
			t.Fatal(err)
		}
		l.index++
		l.machine.Apply(l.index, encoded)
	}
	v := l.machine.State()
	seq, head := v.AuditHead()
	if n := v.Count(fsm.TableAudit); n != fsm.MaxAuditRecords || seq <= fsm.MaxAuditRecords {
		t.Fatalf("%d records, the newest is %d", n, seq)
	}
	var before dkek.Hash
	for r := range v.Audit(0) {
		before = r.Previous
		break
	}
	if got, err := fsm.VerifyAuditChain(before, v.Audit(0)); err != nil || got != head {
		t.Errorf("chain: %v", err)
	}
}

func TestTablesHaveAMaximum(t *testing.T) {
	l := ready(t, 2)
	a := l.nodes[0]
	for i := range fsm.MaxClients {
		l.must(l.alice, a, &fsm.ClientAdd{Name: fmt.Sprint("c", i), Fingerprint: newPerson(fmt.Sprint(i)).fingerprint(), Role: fsm.RoleAuditor})
	}
	l.refused(fsm.TooMany, l.alice, a, &fsm.ClientAdd{Name: "one-more", Fingerprint: newPerson("one more").fingerprint(), Role: fsm.RoleAuditor})

	for range fsm.MaxOpenCeremonies - 2 {
		o := l.open(fsm.CeremonyDrill, a)
		l.addRecipients(o, a)
		l.self(a, l.openCommand(o, a))
		l.refused(fsm.WrongState, a, a, l.openCommand(l.drillFor(a), a))
		l.self(a, l.close(o, a, fsm.OutcomeFailed))
	}
	many := &fsm.Cover{Node: a.id, Serial: "node-a-device", Add: make([]fsm.VersionRef, fsm.MaxBatchItems+1)}
	for i := range many.Add {
		many.Add[i].N = uint64(i)
	}
	l.refused(fsm.BadRequest, a, a, many)
	l.refused(fsm.BadRequest, a, a, &fsm.Cover{Node: a.id, Serial: "node-a-device"})
	l.refused(fsm.BadRequest, l.alice, a, &fsm.MemberRemove{Node: l.nodes[1].id, Reason: strings.Repeat("r", fsm.MaxReasonLen+1)})
	l.refused(fsm.BadRequest, l.alice, a,
		&fsm.ClientAdd{Name: strings.Repeat("n", fsm.MaxShortNameLen+1), Fingerprint: dkek.Fingerprint{1}, Role: fsm.RoleAuditor})
	l.refused(fsm.TooMany, l.alice, a,
		&fsm.ClientAdd{Name: "many", Fingerprint: dkek.Fingerprint{1}, Role: fsm.RoleUser, Verbs: 1, Prefixes: make([]string, fsm.MaxClientPrefixes+1)})
	l.refused(fsm.BadRequest, a, a, &fsm.MemberAddress{Node: a.id, Addr: strings.Repeat("h", fsm.MaxAddressLen) + ":1"})
}

func (l *lab) drillFor(p person) *fsm.CeremonyRequest {
	o := l.open(fsm.CeremonyDrill, l.nodes[0])
	l.addRecipients(o, p)
	return o
}

func TestVotersAndNonvotersHaveAMaximum(t *testing.T) {
	l := ready(t, 1)
	for i := range fsm.MaxVoters - 1 {
		l.join(fmt.Sprint("voter-", i))
	}
	a := l.nodes[0]
	var waiting person
	for i := range fsm.MaxNonvoters {
		waiting = newPerson(fmt.Sprint("waiting-", i))
		l.self(a, l.joinCommand(waiting))
	}
	l.refused(fsm.TooMany, a, a, &fsm.MemberPromote{Node: waiting.id})
	l.refused(fsm.TooMany, a, a, l.joinCommand(newPerson("one-more")))
}

func TestOpenCeremoniesHaveAMaximum(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	var people []person
	for i := range fsm.MaxOpenCeremonies + 1 {
		p := newPerson(fmt.Sprint("n-", i))
		l.self(a, l.joinCommand(p))
		if i < fsm.MaxVoters-1 {
			l.self(a, &fsm.MemberPromote{Node: p.id})
		}
		people = append(people, p)
	}
	for _, p := range people[:fsm.MaxOpenCeremonies] {
		l.self(a, l.openCommand(l.drillFor(p), a))
	}
	l.refused(fsm.TooMany, a, a, l.openCommand(l.drillFor(people[fsm.MaxOpenCeremonies]), a))
}

func TestClosedCeremoniesAreForgottenOnceExpired(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("opens 1,000 ceremonies")
	}
	l := ready(t, 1)
	a := l.nodes[0]
	for range fsm.MaxRetainedCeremonies + 5 {
		o := l.drillFor(a)
		l.openApproved(o)
		l.self(a, l.close(o, a, fsm.OutcomeFailed))
	}
	if n := l.machine.State().Count(fsm.TableCeremonies); n <= fsm.MaxRetainedCeremonies {
		t.Fatalf("%d ceremonies: one was forgotten before its expiry", n)
	}
	l.now += time.Hour.Milliseconds()
	o := l.drillFor(a)
	l.self(a, l.openCommand(o, a))
	if n := l.machine.State().Count(fsm.TableCeremonies); n != fsm.MaxRetainedCeremonies {
		t.Errorf("%d ceremonies are remembered", n)
	}
}

// Any member can open ceremonies and give them up. Without an operator's signature,
// they must not fill the state.
func TestCeremoniesThatNobodyApprovedAreForgotten(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("opens 1,000 ceremonies")
	}
	l := ready(t, 1)
	a := l.nodes[0]
	denied := l.drillFor(a)
	l.self(a, l.openCommand(denied, a))
	l.must(l.alice, a, &fsm.CeremonyDeny{Ceremony: denied.Ceremony, Denial: l.approval(denied, l.alice, fsm.DomainDeny)})
	for range fsm.MaxRetainedCeremonies + 5 {
		o := l.drillFor(a)
		l.self(a, l.openCommand(o, a))
		l.self(a, l.close(o, a, fsm.OutcomeFailed))
	}
	if n := l.machine.State().Count(fsm.TableCeremonies); n != fsm.MaxRetainedCeremonies {
		t.Errorf("%d ceremonies are remembered", n)
	}
	l.refused(fsm.Exists, a, a, l.openCommand(denied, a))
}

// destroy deletes a version of a key, or with 0 all, and lets the wait pass.
func (l *lab) destroy(key *fsm.Key, n uint64) {
	l.t.Helper()
	a := l.nodes[0]
	l.self(a, &fsm.KeyDelete{Name: key.Name, Version: n, After: 1})
	l.now += 2
	var refs []fsm.VersionRef
	for v := range l.machine.State().PendingVersions() {
		refs = append(refs, v.Ref())
	}
	l.self(a, &fsm.Destroy{Items: refs})
}

// From command version 9 on, only versions that are not destroyed count.
func TestVersionsHaveAMaximum(t *testing.T) {
	testtier.Long(t)
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	for version := uint64(2); version < 9; version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.createDKEK(1)
	key, rotation := l.createKey("k"), func() fsm.Body { return &fsm.KeyRotate{Name: "k", Material: l.material(a)} }
	for n := 2; n <= fsm.MaxVersionsPerKey; n++ {
		l.self(a, rotation())
		if many := maps.Collect(l.machine.State().ManyVersions())[key.ID]; many != n && n >= 800 || many != 0 && n < 800 {
			t.Fatalf("with %d versions it counts as having %d", n, many)
		}
	}
	l.destroy(key, 1)
	l.refused(fsm.TooMany, a, a, rotation())
	l.refused(fsm.TooMany, a, a, &fsm.KeyReserve{Name: "k", Through: fsm.MaxVersionsPerKey + 1})

	l.self(a, &fsm.VersionRaise{Version: 9})
	if made := l.self(a, rotation()); made.Value.Number != fsm.MaxVersionsPerKey+1 {
		t.Errorf("the next version is %d", made.Value.Number)
	}
	l.refused(fsm.TooMany, a, a, rotation())
	l.self(a, &fsm.KeyDelete{Name: "k", Version: 2})
	l.refused(fsm.TooMany, a, a, rotation()) // the deletion can be taken back
	l.self(a, &fsm.KeyUndelete{Name: "k", Version: 2})
	l.destroy(key, 2)
	l.self(a, &fsm.KeyReserve{Name: "k", Through: fsm.MaxKeyVersionNumber - 1})
	l.self(a, rotation())
	l.destroy(key, 3)
	l.refused(fsm.TooMany, a, a, rotation())
	if err := fsm.CheckDerived(l.machine.State()); err != nil {
		t.Error(err)
	}
}

func TestDestroyedKeysDoNotCount(t *testing.T) {
	l := ready(t, 1)
	a, key := l.nodes[0], l.createKey("k")
	l.must(l.alice, a, l.importAt("imported", 5, true))
	imported, _ := l.machine.State().Key("imported")
	l.destroy(imported, 0)
	l.unchecked = true
	fsm.AddLiveKeys(l.machine.State(), fsm.MaxKeys-1)
	l.refused(fsm.TooMany, a, a, l.keyCreate("next"))
	l.refused(fsm.TooMany, l.alice, a, l.keyImport("next", 1))
	l.refused(fsm.TooMany, l.alice, a, l.importAt("imported", 4, false)) // it would be there again
	l.self(a, &fsm.KeyRotate{Name: "k", Material: l.material(a)})
	l.destroy(key, 1)
	l.refused(fsm.TooMany, a, a, l.keyCreate("next"))
	l.destroy(key, 2)
	l.createKey("next")
	l.refused(fsm.TooMany, a, a, l.keyCreate("more"))
}
