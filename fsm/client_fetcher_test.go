package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func newFetcher() *fsm.ClientAdd {
	return &fsm.ClientAdd{Name: "offsite", Fingerprint: newPerson("offsite").fingerprint(), Role: fsm.RoleFetcher}
}

func TestAFetcherNeedsApprovalWithoutDualControl(t *testing.T) {
	l := ready(t, 1)
	a, add := l.nodes[0], newFetcher()
	add.Ends = l.now + 3_600_000
	l.refused(fsm.Unapproved, l.alice, a, add)
	terms := &fsm.ClientPermissions{Name: add.Name, Fingerprint: add.Fingerprint, Role: add.Role, Ends: add.Ends}
	l.signedBy(l.change(&fsm.Permit{By: l.alice.fingerprint(), Client: terms}), l.alice, l.bob)
	l.must(l.alice, a, add)

	l.refused(fsm.Unapproved, l.alice, a, &fsm.ClientSet{Fingerprint: add.Fingerprint, Forever: true})
	l.refused(fsm.BadRequest, l.alice, a, &fsm.ClientSet{Fingerprint: add.Fingerprint, AddVerbs: fsm.List})
	l.must(l.alice, a, &fsm.ClientSet{Fingerprint: add.Fingerprint, Ends: add.Ends - 1})
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: add.Fingerprint})
	l.refused(fsm.Unapproved, l.alice, a, add)
}

func TestAFetcherHasAKeyAndNoOtherPermissions(t *testing.T) {
	l := ready(t, 1)
	for _, change := range []func(*fsm.ClientAdd){
		func(c *fsm.ClientAdd) { c.Verbs = fsm.Random },
		func(c *fsm.ClientAdd) { c.Prefixes = []string{""} },
		func(c *fsm.ClientAdd) { c.Limits = []fsm.UseLimit{{Keys: "k", Count: 1, Seconds: 60}} },
		func(c *fsm.ClientAdd) { c.Auth = fsm.AuthToken },
	} {
		add := newFetcher()
		change(add)
		l.refused(fsm.BadRequest, l.alice, l.nodes[0], add)
	}
}

func TestAnOlderClusterHasNoFetchers(t *testing.T) {
	l := readyAt(t, fsm.FetchersSince-1, 1)
	l.refused(fsm.BadRequest, l.alice, l.nodes[0], newFetcher())
}
