package fsm_test

import (
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func setLogin(of *fsm.ClientAdd, change fsm.LoginChange) *fsm.ClientSet {
	return &fsm.ClientSet{Fingerprint: of.Fingerprint, Login: &change}
}

func TestALoginIsChangedInPlaceWithApprovals(t *testing.T) {
	l := underDualControl(t)
	a, add, keys := l.nodes[0], addLogin("ci"), [][]byte{{1}}
	add.ValidFor, add.Limits = 3600_000, []fsm.UseLimit{{Keys: "*", Count: 1, Seconds: 1}}
	l.signedBy(l.change(l.lacks(l.alice, add)), l.alice, l.bob)
	l.must(l.alice, a, add)
	added, _ := l.machine.State().Client(add.Fingerprint)
	want := *added
	want.Login, want.FirstLogin, want.Shortenings = new(*add.Login), add.Login, 1
	for _, step := range []struct {
		change fsm.LoginChange
		result func(*fsm.LoginBinding)
	}{
		{fsm.LoginChange{SessionSeconds: new(int64(60))}, func(b *fsm.LoginBinding) { b.SessionSeconds = 60 }},
		{fsm.LoginChange{Keys: keys}, func(b *fsm.LoginBinding) { b.Keys, b.JWKSURL = keys, "" }},
		{fsm.LoginChange{SessionSeconds: new(int64(0))}, func(b *fsm.LoginBinding) { b.SessionSeconds = 0 }},
		{fsm.LoginChange{JWKSURL: add.Login.JWKSURL}, func(b *fsm.LoginBinding) { *b = *add.Login }},
	} {
		set := setLogin(add, step.change)
		l.signedBy(l.change(l.lacks(l.bob, set)), l.alice, l.bob)
		l.refused(fsm.Unapproved, l.bob, a, setLogin(add, fsm.LoginChange{Keys: [][]byte{{2}}}))
		l.must(l.bob, a, set)
		l.must(l.bob, a, set) // a repetition changes nothing
		got, _ := l.machine.State().Client(add.Fingerprint)
		step.result(want.Login)
		want.Acts.Granted = got.Acts.Granted
		if !reflect.DeepEqual(*got, want) || got.Acts.Granted.By.Fingerprint != l.bob.fingerprint() {
			t.Errorf("after %+v: %+v with %+v", step.change, got, got.Login)
		}
	}
}

func TestAChangedLoginIsValidAndUnique(t *testing.T) {
	l := ready(t, 1)
	a, first, second, token := l.nodes[0], addLogin("ci"), addLogin("ci"), addToken("t")
	second.Name, second.Login.JWKSURL = "second", "https://j"
	second.Fingerprint = second.Login.Fingerprint()
	at := func(url string) fsm.LoginChange { return fsm.LoginChange{JWKSURL: url} }
	l.must(l.alice, a, first)
	l.must(l.alice, a, token)
	l.refused(fsm.BadRequest, l.alice, a, setLogin(token, at("https://j")))
	l.refused(fsm.BadRequest, l.alice, a, setLogin(first, at("http://j")))
	l.must(l.alice, a, setLogin(first, at("https://j")))
	l.refused(fsm.Exists, l.alice, a, second)
	l.must(l.alice, a, setLogin(first, at("https://k")))
	l.must(l.alice, a, second)
	l.refused(fsm.Exists, l.alice, a, setLogin(second, at("https://k")))
	l.refused(fsm.Exists, l.alice, a, setLogin(first, at("https://j")))
}

func TestNoLoginIsChangedBeforeItsCommandVersion(t *testing.T) {
	l := newLab(t)
	a, add := l.initFirst(fsm.Policy{}), addLogin("ci")
	for version := uint64(2); version < fsm.LoginOptionsSince; version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.must(l.alice, a, add)
	changed := &fsm.ClientPermissions{Name: "ci", Role: fsm.RoleUser, Auth: fsm.AuthLogin, Login: add.Login}
	open := func(before *fsm.ClientPermissions) fsm.Command {
		return l.as(a, a, l.openCommand(l.change(&fsm.Permit{By: l.alice.fingerprint(), Client: changed, Before: before}), a))
	}
	older := l.machine.State()
	l.self(a, &fsm.VersionRaise{Version: fsm.LoginOptionsSince})
	for i, c := range []fsm.Command{l.as(l.alice, a, setLogin(add, fsm.LoginChange{JWKSURL: "https://j"})), open(changed)} {
		if before, after := fsm.Validate(older, c), fsm.Validate(l.machine.State(), c); before == nil || after != nil {
			t.Errorf("command %d: %v, and then %v", i, before, after)
		}
	}
	if fsm.Validate(l.machine.State(), open(nil)) == nil {
		t.Error("a new login is permitted with the fingerprint of another binding")
	}
}
