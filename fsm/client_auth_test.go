package fsm_test

import (
	"crypto/sha256"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func addUser(name string) *fsm.ClientAdd {
	return &fsm.ClientAdd{
		Name: name, Fingerprint: newPerson(name).fingerprint(), Role: fsm.RoleUser, Prefixes: []string{""},
		Verbs: fsm.AllVerbs,
	}
}

func addToken(name string) *fsm.ClientAdd {
	b := addUser(name)
	b.Auth, b.Fingerprint = fsm.AuthToken, fsm.TokenFingerprint(dkek.ClusterID{1}, name)
	return b
}

func addLogin(name string) *fsm.ClientAdd {
	b := addUser(name)
	b.Auth, b.Login = fsm.AuthLogin, &fsm.LoginBinding{
		Issuer: "i", Audience: "a", Claims: map[string]string{"sub": name, "/k/ns": "n"}, JWKSURL: "https://i",
	}
	b.Fingerprint = b.Login.Fingerprint()
	return b
}

func TestFingerprintsOfTokensAndLoginsAreAsDocumented(t *testing.T) {
	token := "keycustodian v1 client token\x00\x01" + strings.Repeat("\x00", 15) + "t"
	login := "keycustodian v1 client login\x00" +
		"\xa4\x01\x61i\x02\x61a\x03\xa2\x63sub\x61s\x65/k/ns\x61n\x05\x69https://i"
	for hashed, b := range map[string]*fsm.ClientAdd{token: addToken("t"), login: addLogin("s")} {
		if b.Fingerprint != sha256.Sum256([]byte(hashed)) {
			t.Errorf("a %s has the fingerprint %v", b.Auth, b.Fingerprint)
		}
	}
}

func TestMalformedTokensAndLoginsAreRefused(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	for name, spoil := range map[string]func(*fsm.ClientAdd){
		"auditor":          func(b *fsm.ClientAdd) { b.Role, b.Prefixes, b.Verbs = fsm.RoleAuditor, nil, 0 },
		"approver":         func(b *fsm.ClientAdd) { *b = *addApprover(newPerson("x")); b.Auth = fsm.AuthToken },
		"unknown kind":     func(b *fsm.ClientAdd) { b.Auth, b.Login = "password", nil },
		"key with binding": func(b *fsm.ClientAdd) { b.Auth = fsm.AuthKey },
		"no binding":       func(b *fsm.ClientAdd) { b.Login = nil },
		"no audience":      func(b *fsm.ClientAdd) { b.Login.Audience = "" },
		"no claim":         func(b *fsm.ClientAdd) { b.Login.Claims = nil },
		"everybody's":      func(b *fsm.ClientAdd) { b.Login.Claims = map[string]string{"/iss": "i"} },
		"empty claim":      func(b *fsm.ClientAdd) { b.Login.Claims["sub"] = "" },
		"line break":       func(b *fsm.ClientAdd) { b.Login.Claims["sub"] = "a\nb" },
		"plain HTTP":       func(b *fsm.ClientAdd) { b.Login.JWKSURL = "http://i" },
		"no keys":          func(b *fsm.ClientAdd) { b.Login.JWKSURL = "" },
		"keys and address": func(b *fsm.ClientAdd) { b.Login.Keys = [][]byte{{1}} },
		"two addresses":    func(b *fsm.ClientAdd) { b.Login.DiscoveryURL = "https://i" },
		"plain discovery":  func(b *fsm.ClientAdd) { b.Login.JWKSURL, b.Login.DiscoveryURL = "", "http://i" },
		"short session":    func(b *fsm.ClientAdd) { b.Login.SessionSeconds = fsm.MinSessionSeconds - 1 },
		"long session":     func(b *fsm.ClientAdd) { b.Login.SessionSeconds = fsm.MaxSessionSeconds + 1 },
		"no pattern":       func(b *fsm.ClientAdd) { b.Login.ClaimPatterns = map[string][]string{"g": nil} },
		"a claim twice":    func(b *fsm.ClientAdd) { b.Login.ClaimPatterns = map[string][]string{"sub": {"a"}} },
		"two ends":         func(b *fsm.ClientAdd) { b.Ends, b.ValidFor = l.now+5000, 5000 },
		"past end":         func(b *fsm.ClientAdd) { b.Ends = l.now },
		"far end":          func(b *fsm.ClientAdd) { b.Ends = 1 << 62 },
		"long time":        func(b *fsm.ClientAdd) { b.ValidFor = fsm.MaxClientTTL.Milliseconds() + 1 },
	} {
		b := addLogin("ci")
		if spoil(b); b.Login != nil {
			b.Fingerprint = b.Login.Fingerprint()
		}
		t.Log(name)
		l.refused(fsm.BadRequest, l.alice, a, b)
	}
	other := addLogin("ci")
	other.Login.Audience = "another"
	l.refused(fsm.BadRequest, l.alice, a, other)
	l.must(l.alice, a, addLogin("ci"))
}

func TestTheLargestLoginCanBeApproved(t *testing.T) {
	l := underDualControl(t)
	b, long := addLogin("ci"), strings.Repeat("x", fsm.MaxShortTextLen)
	b.Login = &fsm.LoginBinding{Issuer: long, Audience: long, Claims: map[string]string{}}
	b.Login.Keys, b.Prefixes = slices.Repeat([][]byte{make([]byte, fsm.MaxLoginKeySize)}, fsm.MaxLoginKeys), nil
	for i := range fsm.MaxClientPrefixes {
		b.Prefixes = append(b.Prefixes, long[:fsm.MaxKeyNameLen-fsm.MaxClientPrefixes+i+1])
	}
	for _, name := range b.Prefixes[fsm.MaxClientPrefixes-fsm.MaxLoginClaims:] {
		b.Login.Claims[name], b.Limits = long, append(b.Limits, fsm.UseLimit{Keys: name, Count: 1, Seconds: 1})
	}
	last := b.Prefixes[fsm.MaxClientPrefixes-1]
	delete(b.Login.Claims, last)
	b.Login.ClaimPatterns, b.Login.SessionSeconds = map[string][]string{}, fsm.MaxSessionSeconds
	for i := range fsm.MaxLoginValues - len(b.Login.Claims) {
		b.Login.ClaimPatterns[last] = append(b.Login.ClaimPatterns[last], long[1:]+string(rune('a'+i)))
	}
	b.Fingerprint, b.ValidFor = b.Login.Fingerprint(), 5000
	for _, body := range []fsm.Body{b, &fsm.ClientSet{Fingerprint: b.Fingerprint, Forever: true}} {
		l.signedBy(l.change(l.lacks(l.alice, body)), l.alice, l.bob)
		l.must(l.alice, l.nodes[0], body)
	}
}

func TestAKeyThatNamesItsClientsAdmitsNoLogin(t *testing.T) {
	l := ready(t, 1)
	l.createKey("open")
	for b, admitted := range map[*fsm.ClientAdd]bool{addToken("app"): true, addLogin("ci"): false} {
		l.must(l.alice, l.nodes[0], b)
		key := l.keyCreate(b.Name)
		key.Policy.Clients = []dkek.Fingerprint{b.Fingerprint}
		l.self(l.nodes[0], key)
		v := l.machine.State()
		named, open := v.May(b.Fingerprint, fsm.Sign, b.Name), v.May(b.Fingerprint, fsm.Sign, "open")
		if (named == nil) != admitted || open != nil || (len(v.AbsentClients(key.Policy.Clients)) == 0) != admitted {
			t.Errorf("a %s with a key that names it: %v; with another: %v", b.Auth, named, open)
		}
	}
}

func TestAnEndedClientIsRefusedByLogTime(t *testing.T) {
	l, dana, erin := withApprovers(t)
	a, app := l.nodes[0], newPerson("app")
	l.must(l.alice, a, addUser("app"))
	use, ends := l.signedBy(l.useOf("k", fsm.ActionSign, 1, nil)), l.now+100
	for _, p := range []person{app, dana, erin} {
		l.must(l.alice, a, &fsm.ClientSet{Fingerprint: p.fingerprint(), Ends: ends})
	}
	l.refused(fsm.BadRequest, l.alice, a, &fsm.ClientSet{Fingerprint: dana.fingerprint(), Ends: 1, AddVerbs: fsm.Sign})
	before := l.machine.State()
	for name, c := range map[string]fsm.Command{
		"a command":     l.as(app, a, l.keyCreate("new")),
		"an approval":   l.as(l.alice, a, l.approving(use, dana)),
		"a new request": l.as(a, a, l.openCommand(l.useOf("k", fsm.ActionSign, 2, nil), a)),
		"a new rule":    l.as(a, a, l.openCommand(l.clientRule("other", 1, dana), a)),
	} {
		if c.Time = ends - 1; fsm.Validate(before, c) != nil {
			t.Errorf("%s before the end: %v", name, fsm.Validate(before, c))
		}
		c.Time = ends
		if err := fsm.Validate(before, c); err == nil || !strings.Contains(err.Error(), " expired") {
			t.Errorf("%s at the end: %v", name, err)
		}
	}
	l.now = ends
	l.must(l.alice, a, &fsm.ClientSet{Fingerprint: dana.fingerprint(), Forever: true})
	l.refused(fsm.NotAllowed, erin, a, l.approving(use, dana))
	l.approve(use, dana)
	l.refused(fsm.NotAllowed, app, a, &fsm.KeyLabels{Name: "k"})
}

func TestDualControlCoversKindBindingAndEnd(t *testing.T) {
	const hour = 3600_000
	l := underDualControl(t)
	a, add := l.nodes[0], addToken("t")
	add.ValidFor = hour
	l.signedBy(l.change(l.lacks(l.alice, add)), l.alice, l.bob)
	for _, change := range []func(*fsm.ClientAdd){
		func(b *fsm.ClientAdd) { b.Auth = fsm.AuthKey },
		func(b *fsm.ClientAdd) { b.ValidFor++ },
		func(b *fsm.ClientAdd) { b.ValidFor = 0 },
		func(b *fsm.ClientAdd) { *b = *addLogin("t"); b.ValidFor = hour },
	} {
		other := *add
		change(&other)
		l.refused(fsm.Unapproved, l.alice, a, &other)
	}
	l.now += hour / 6
	l.must(l.alice, a, add)
	if c, _ := l.machine.State().Client(add.Fingerprint); c.Ends != l.now+hour {
		t.Errorf("it ends %d ms after it was added", c.Ends-l.now)
	}
	earlier := &fsm.ClientSet{Fingerprint: add.Fingerprint, Ends: l.now + hour/2}
	for _, later := range []*fsm.ClientSet{{Ends: earlier.Ends + 1}, {ValidFor: hour}, {Forever: true}} {
		later.Fingerprint = add.Fingerprint
		gives := earlier.WidensAccess(l.machine.State())
		if l.must(l.bob, a, earlier); gives || !later.WidensAccess(l.machine.State()) {
			t.Errorf("%+v: want that only the later end is a grant", later)
		}
		l.refused(fsm.Unapproved, l.alice, a, later)
		l.signedBy(l.change(l.lacks(l.alice, later)), l.alice, l.bob)
		l.must(l.alice, a, later)
	}
}

// An older build cannot decode these fields, so its state would differ.
func TestNoTokenLoginOrEndBeforeTheirCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	for version := uint64(2); version < fsm.ClientAuthSince; version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.must(l.alice, a, addUser("app"))
	app, ending := newPerson("app").fingerprint(), addUser("guest")
	ending.ValidFor = 1000
	permit := &fsm.Permit{
		By: l.alice.fingerprint(), Client: &fsm.ClientPermissions{Name: "t", Role: fsm.RoleUser, Auth: fsm.AuthToken},
	}
	commands := []fsm.Command{l.as(a, a, l.openCommand(l.change(permit), a))}
	for _, b := range []fsm.Body{addToken("t"), addLogin("l"), ending, &fsm.ClientSet{Fingerprint: app, Ends: 1}} {
		commands = append(commands, l.as(l.alice, a, b))
	}
	older := l.machine.State()
	l.self(a, &fsm.VersionRaise{Version: fsm.ClientAuthSince})
	for i, c := range commands {
		if before, after := fsm.Validate(older, c), fsm.Validate(l.machine.State(), c); before == nil || after != nil {
			t.Errorf("command %d: %v before the upgrade, %v after it", i, before, after)
		}
	}
}

func TestTheAuditRecordOfALoginHasItsBindingAndEnd(t *testing.T) {
	l, b := ready(t, 1), addLogin("ci")
	b.Ends = 4102444800000
	l.must(l.alice, l.nodes[0], b)
	records := slices.Collect(l.machine.State().Audit(0))
	for _, want := range []string{"auth=login", "2100-01-01T", "issuer=i", "audience=a", "https://i", "sub=ci"} {
		if detail := records[len(records)-1].Detail; !strings.Contains(detail, want) {
			t.Errorf("%q lacks %q", detail, want)
		}
	}
}
