package fsm_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// A refusal's code is hashed into the state, so below version 12 the names that 0.4.0 refuses are still refused.
func TestWideNamesAreRefusedAsReleasedBeforeTheirVersion(t *testing.T) {
	const (
		key    = `invalid key name "kA": must have at most 128 characters (a-z 0-9 . _ / -) and start with a letter or digit`
		client = `invalid name "a_b.c": must have at most 63 characters (a-z 0-9 -) and start with a letter or digit`
		prefix = `invalid prefix "kA": must be the beginning of a valid key name`
		limit  = `invalid key pattern "kA*": must be a key name without a version, or a prefix followed by *`
	)
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	for version := uint64(2); version < fsm.ExtendedNamesSince; version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.must(l.alice, a, addUser("app"))
	app, by, names := newPerson("app").fingerprint(), l.alice.fingerprint(), []string{"kA"}
	limits := []fsm.UseLimit{{Keys: "kA*", Count: 1, Seconds: 1}}
	prefixed, limited := addUser("b"), addUser("c")
	prefixed.Prefixes, limited.Limits = names, limits
	policy, private := l.aboutKey(fsm.CeremonyKeyPolicy, "kA"), l.aboutKey(fsm.CeremonyKeyImport, "kA")
	policy.KeyPolicy = &fsm.KeyPolicyChange{Name: "kA"}
	private.Import = &fsm.ImportTerms{Name: "kA", Keys: []fsm.ImportedKey{{Version: 1, Source: dkek.Hash{1}}}}
	l.addRecipients(private, a)
	asked := func(b fsm.Body) fsm.Command { return l.as(l.alice, a, b) }
	opened := func(o *fsm.CeremonyRequest) fsm.Command { return l.as(a, a, l.openCommand(o, a)) }
	permit := func(p fsm.Permit) fsm.Command { p.By = by; return opened(l.change(&p)) }
	imported, wide := fsm.KeyImport{Name: "kA", Version: 1}, &fsm.ClientPermissions{Name: "a_b.c"}
	commands := map[string][]fsm.Command{
		key: {
			asked(&fsm.KeyCreate{Name: "kA"}), asked(&imported), asked(&fsm.KeyImportAt{Import: imported}),
			opened(l.ruleChange("kA", 1, l.alice)), opened(policy), opened(private),
			permit(fsm.Permit{Delete: &fsm.KeyUse{Name: "kA", Action: fsm.ActionDelete, By: by}}),
		},
		client: {
			asked(addUser("a_b.c")), permit(fsm.Permit{Client: wide}),
			permit(fsm.Permit{Client: &fsm.ClientPermissions{Name: "a"}, Before: wide}),
		},
		prefix: {asked(prefixed), asked(&fsm.ClientSet{Fingerprint: app, AddPrefixes: names})},
		limit: {
			asked(limited), asked(&fsm.ClientSet{Fingerprint: app, Limits: limits}),
			asked(&fsm.ClientLimit{Fingerprint: app, Limit: limits[0]}),
			permit(fsm.Permit{Client: &fsm.ClientPermissions{Name: "a", Limits: limits}}),
		},
	}
	older := l.machine.State()
	l.self(a, &fsm.VersionRaise{Version: fsm.ExtendedNamesSince})
	for want, list := range commands {
		subject, _, _ := strings.Cut(want, ":")
		for i, c := range list {
			if err, ok := fsm.Validate(older, c).(*fsm.Error); !ok || err.Code != fsm.BadRequest || err.Message != want {
				t.Errorf("%s, command %d, before the upgrade: %v", subject, i, err)
			}
			if err := fsm.Validate(l.machine.State(), c); err != nil && strings.Contains(err.Error(), subject) {
				t.Errorf("%s, command %d, after the upgrade: %v", subject, i, err)
			}
		}
	}
}

func TestANameHasOneSpelling(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("low")
	l.createKey("uPP")
	l.signedBy(l.ruleChange("root", 1, l.alice), l.alice)
	l.signedBy(l.ruleChange("cAA", 1, l.alice), l.alice)
	for _, name := range []string{"lOw", "upp", "uPp", "rOot", "caa", "cAa"} {
		l.refused(fsm.BadRequest, a, a, l.keyCreate(name))
		l.refused(fsm.BadRequest, a, a, l.keyImport(name, 1))
		l.refused(fsm.BadRequest, a, a, &fsm.KeyImportAt{Import: *l.keyImport(name, 1)})
		l.refused(fsm.BadRequest, a, a, l.openCommand(l.ruleChange(name, 1, l.alice), a))
	}
	l.signedBy(l.ruleChange("root", 0), l.alice)
	late := l.signedBy(l.ruleChange("late", 1, l.alice))
	for _, name := range []string{"up", "uppp", "cAA", "rOot", "lAte"} {
		l.createKey(name)
	}
	approval := l.approval(late, l.alice, fsm.DomainApproval)
	l.refused(fsm.BadRequest, l.alice, a, &fsm.CeremonyApprove{Ceremony: late.Ceremony, Approval: approval})
}

func TestALimitCoversEverySpellingAndAPrefixOne(t *testing.T) {
	for keys, want := range map[string]bool{
		"db/pay*": true, "db/PAY*": true, "db/pay1": true, "*": true, "db/pay": false, "db/pay12*": false,
	} {
		if got := (&fsm.UseLimit{Keys: keys}).Covers("db/Pay1"); got != want {
			t.Errorf("%s covers db/Pay1: %v", keys, got)
		}
	}
	l, user := ready(t, 1), addUser("a_b.c")
	user.Prefixes, user.Verbs = []string{"db/P"}, fsm.Create|fsm.Sign
	user.Limits = []fsm.UseLimit{{Keys: "db/pay*", Count: 1, Seconds: 1}}
	l.must(l.alice, l.nodes[0], user)
	l.must(newPerson("a_b.c"), l.nodes[0], l.keyCreate("db/Pay1"))
	l.refused(fsm.NotAllowed, newPerson("a_b.c"), l.nodes[0], l.keyCreate("db/pay2"))
	if fsm.ValidateClientName(fsm.RoleApprover, "a.b") == nil || fsm.ValidateClientName(fsm.RoleUser, "aB") == nil {
		t.Error("an approver has a dot, or a client a capital")
	}
}
