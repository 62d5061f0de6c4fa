package fsm_test

import (
	"fmt"
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestClientLimits(t *testing.T) {
	l := ready(t, 1)
	a, user, auditor := l.nodes[0], newPerson("user"), newPerson("auditor")
	l.must(l.alice, a, &fsm.ClientAdd{Name: "user", Fingerprint: user.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{"app/"}, Verbs: fsm.Sign})
	l.must(l.alice, a, &fsm.ClientAdd{Name: "auditor", Fingerprint: auditor.fingerprint(), Role: fsm.RoleAuditor})
	set := func(limit fsm.UseLimit) *fsm.ClientLimit {
		return &fsm.ClientLimit{Fingerprint: user.fingerprint(), Limit: limit}
	}
	rate := func(keys string, count uint64) fsm.UseLimit {
		return fsm.UseLimit{Keys: keys, Count: count, Seconds: 60}
	}
	hours := func(h fsm.UseHours) fsm.UseLimit { return fsm.UseLimit{Keys: "*", Hours: &h} }
	row := func() *fsm.Client {
		client, _ := l.machine.State().Client(user.fingerprint())
		return client
	}
	without := row()

	l.refused(fsm.NotAllowed, user, a, set(rate("*", 1)))
	l.refused(fsm.NotAllowed, a, a, set(rate("*", 1)))
	l.refused(fsm.NotFound, l.alice, a, &fsm.ClientLimit{Fingerprint: a.fingerprint(), Limit: rate("*", 1)})
	l.refused(fsm.BadRequest, l.alice, a, &fsm.ClientLimit{Fingerprint: auditor.fingerprint(), Limit: rate("*", 1)})
	l.refused(fsm.NotFound, l.alice, a, set(fsm.UseLimit{Keys: "*"}))
	for _, bad := range []fsm.UseLimit{
		rate("", 1), rate("app/k@2", 1), rate("app/**", 1), rate("db/*", 1), rate("app", 1), rate("*", 0), rate("*", fsm.MaxUseCount+1),
		{Keys: "*", Count: 1}, {Keys: "*", Count: 1, Seconds: 367 * 24 * 3600},
		hours(fsm.UseHours{Until: 60, Zone: "UTC"}), hours(fsm.UseHours{Days: 128, Until: 60, Zone: "UTC"}),
		hours(fsm.UseHours{Days: 1, From: 60, Until: 60, Zone: "UTC"}), hours(fsm.UseHours{Days: 1, Until: 1441, Zone: "UTC"}),
		hours(fsm.UseHours{Days: 1, From: 1440, Until: 60, Zone: "UTC"}), hours(fsm.UseHours{Days: 1, Until: 60}),
		hours(fsm.UseHours{Days: 1, Until: 60, Zone: "../etc"}), hours(fsm.UseHours{Days: 1, Until: 60, Zone: "\u212aabul"}),
	} {
		l.refused(fsm.BadRequest, l.alice, a, set(bad))
	}

	night := hours(fsm.UseHours{Days: 2, From: 22 * 60, Until: 6 * 60, Zone: "America/Port-au-Prince"})
	for _, limit := range []fsm.UseLimit{rate("app/k", 1), night, rate("a*", 2)} {
		l.must(l.alice, a, set(limit))
	}
	before := row()
	l.must(l.alice, a, set(rate("app/k", 3)))
	if want := []fsm.UseLimit{night, rate("a*", 2), rate("app/k", 3)}; !reflect.DeepEqual(row().Limits, want) || before.Limits[2].Count != 1 {
		t.Errorf("%+v, and an earlier view has %+v", row().Limits, before.Limits)
	}
	for i := range fsm.MaxUseLimits - 3 {
		l.must(l.alice, a, set(rate(fmt.Sprint("app/", i), 1)))
	}
	l.refused(fsm.TooMany, l.alice, a, set(rate("app/more", 1)))
	for _, limit := range row().Limits {
		l.must(l.alice, a, set(fsm.UseLimit{Keys: limit.Keys}))
	}
	if !reflect.DeepEqual(row(), without) {
		t.Errorf("without its limits the client is %+v", row())
	}
}

func TestClientLimitsNeedTheirVersion(t *testing.T) {
	l := newLab(t)
	a, user := l.initFirst(fsm.Policy{}), newPerson("user")
	l.report(a, "device")
	l.must(l.alice, a, &fsm.ClientAdd{Name: "user", Fingerprint: user.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Sign})
	limit := &fsm.ClientLimit{Fingerprint: user.fingerprint(), Limit: fsm.UseLimit{Keys: "*", Count: 1, Seconds: 1}}
	for version := uint64(2); version <= 6; version++ {
		if r := l.apply(l.as(l.alice, a, limit)); r.Err == nil || r.Err.Code != fsm.UnknownKind {
			t.Errorf("at version %d: %+v", version-1, r)
		}
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.must(l.alice, a, limit)
}

func TestRightsAndLimitsChangeTogether(t *testing.T) {
	l := newLab(t)
	a, id := l.initFirst(fsm.Policy{}), newPerson("app").fingerprint()
	l.report(a, "device")
	onA, onB := fsm.UseLimit{Keys: "a*", Count: 1, Seconds: 1}, fsm.UseLimit{Keys: "b", Count: 2, Seconds: 1}
	add := &fsm.ClientAdd{Name: "app", Fingerprint: id, Role: fsm.RoleUser, Prefixes: []string{"a"}, Verbs: fsm.Sign}
	add.Limits = []fsm.UseLimit{onA, onB}
	set := func(prefix string, limits ...fsm.UseLimit) *fsm.ClientSet {
		return &fsm.ClientSet{Fingerprint: id, Prefixes: []string{prefix}, Limits: limits}
	}
	for version := uint64(2); version <= 11; version++ {
		for _, body := range []fsm.Body{add, set("b", onB)} {
			if r := l.apply(l.as(l.alice, a, body)); r.Err == nil || r.Err.Code != fsm.UnknownKind {
				t.Errorf("%T at version %d: %+v", body, version-1, r)
			}
		}
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	has := func(prefix string, limit fsm.UseLimit) {
		t.Helper()
		if c, _ := l.machine.State().Client(id); c.Prefixes[0] != prefix || len(c.Limits) != 1 || c.Limits[0] != limit {
			t.Errorf("%+v", c)
		}
	}
	l.refused(fsm.BadRequest, l.alice, a, add)
	add.Limits = add.Limits[:1]
	l.must(l.alice, a, add)
	lift := fsm.UseLimit{Keys: "a*"}
	l.refused(fsm.BadRequest, l.alice, a, set("c", lift, onB))
	l.refused(fsm.TooMany, l.alice, a, set("c", make([]fsm.UseLimit, 2*fsm.MaxUseLimits+1)...))
	has("a", onA)
	if v := l.machine.State(); !set("a/", lift).WidensAccess(v) || set("a/", onA).WidensAccess(v) {
		t.Error("a narrower prefix gives something if a limit is removed with it, and only then")
	}
	l.must(l.alice, a, set("b", lift, onB))
	has("b", onB)
}
