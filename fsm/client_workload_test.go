package fsm_test

import (
	"crypto/sha256"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// These two workloads have the same subject for display, as after truncation.
var (
	requester = fsm.Workload{ID: fsm.SubjectID("repo:acme/app"), Subject: "repo:acme/"}
	sibling   = fsm.Workload{ID: fsm.SubjectID("repo:acme/toy"), Subject: "repo:acme/"}
)

// loginLab has the login ci, which may do everything with the key k.
type loginLab struct {
	*lab
	login *fsm.ClientAdd
}

func newLoginLab(t *testing.T, version uint64) loginLab {
	l := loginLab{readyAt(t, version, 1), addLogin("ci")}
	l.login.Prefixes, l.login.Verbs = []string{"k"}, fsm.AllVerbs
	l.must(l.alice, l.nodes[0], l.login)
	l.createKey("k")
	return l
}

// want applies a command of a workload of the login. An empty code means that it must be accepted.
func (l loginLab) want(code fsm.Code, w fsm.Workload, body fsm.Body) {
	l.t.Helper()
	command := l.as(l.alice, l.nodes[0], body)
	command.Actor.Who, command.Workload = l.login.Fingerprint, w
	if err := l.apply(command).Err; (err == nil) != (code == "") || (err != nil && err.Code != code) {
		l.t.Fatalf("%T: got %v, want %q", body, err, code)
	}
}

// ruleRequest returns a workload's request under the rule of k.
func (l loginLab) ruleRequest(w fsm.Workload, action fsm.KeyAction, input *fsm.UseInput) *fsm.CeremonyRequest {
	o := l.useOf("k", action, 0, input)
	o.Use.By, o.Use.Workload = l.login.Fingerprint, w
	return o
}

// earlyDeletion returns a workload's request, under dual control, to delete k after a millisecond.
func (l loginLab) earlyDeletion(w fsm.Workload) *fsm.CeremonyRequest {
	key, _ := l.machine.State().Key("k")
	use := key.Change(fsm.ActionDelete, 0, 1, l.login.Fingerprint)
	use.Workload = w
	return l.change(&fsm.Permit{By: use.By, Delete: use})
}

// Sessions and ceremonies store these values, so they must not change.
func TestTheEncodingOfAWorkload(t *testing.T) {
	id := sha256.Sum256([]byte("keycustodian v1 workload subject\x00s"))
	w := fsm.Workload{ID: fsm.SubjectID("s"), Subject: "s"}
	encoded, err := fsm.Encode(fsm.Command{Header: fsm.Header{Workload: w}, Body: &fsm.KeyLabels{}})
	if want := "\x06\xa2\x01\x58\x20" + string(id[:]) + "\x02\x61s"; !strings.HasSuffix(string(encoded), want) {
		t.Errorf("the command is %x (%v), want it to end with %x", encoded, err, want)
	}
}

func TestAnApprovalCoversOnlyItsWorkload(t *testing.T) {
	l := newLoginLab(t, fsm.WorkloadsSince)
	a := l.nodes[0]
	l.signedBy(l.ruleChange("k", 1, l.alice), l.alice)
	onlyRequester := func(refusal fsm.Code, body fsm.Body) {
		t.Helper()
		l.want(refusal, sibling, body)
		l.want(refusal, fsm.Workload{}, body)
		l.want("", requester, body)
	}

	use := l.signedBy(l.ruleRequest(requester, fsm.ActionSign, digestOf(1)), l.alice)
	l.refused(fsm.Exists, a, a, l.openCommand(l.ruleRequest(requester, fsm.ActionSign, digestOf(1)), a))
	l.self(a, l.openCommand(l.ruleRequest(sibling, fsm.ActionSign, digestOf(1)), a))
	onlyRequester(fsm.NotAllowed, &fsm.KeyUsed{Ceremony: use.Ceremony, Input: *digestOf(1)})

	for _, enable := range []fsm.Body{
		&fsm.KeyState{Name: "k"},
		&fsm.KeyReasoned{Reason: "r", State: &fsm.KeyState{Name: "k"}},
		&fsm.KeyMarkedState{Change: fsm.KeyState{Name: "k"}, Mark: "m"},
	} {
		l.want("", sibling, &fsm.KeyMarkedState{Change: fsm.KeyState{Name: "k", Disable: true}, Mark: "m"})
		l.signedBy(l.ruleRequest(requester, fsm.ActionEnable, nil), l.alice)
		onlyRequester(fsm.Unapproved, enable)
	}

	l.signedBy(l.ruleRequest(requester, fsm.ActionDelete, nil), l.alice)
	onlyRequester(fsm.Unapproved, &fsm.KeyDelete{Name: "k"})
}

func TestAPermitCoversOnlyItsWorkload(t *testing.T) {
	l := newLoginLab(t, fsm.WorkloadsSince)
	a, deletion := l.nodes[0], &fsm.KeyDelete{Name: "k", After: 1}
	l.openApproved(l.policyChange(fsm.Policy{DualControl: true}, false))
	l.signedBy(l.earlyDeletion(requester), l.alice, l.bob)
	l.self(a, l.openCommand(l.earlyDeletion(sibling), a))
	l.want(fsm.Unapproved, sibling, deletion)
	l.want(fsm.Unapproved, fsm.Workload{}, deletion)
	l.want("", requester, deletion)
}

func TestWorkloadsBeginAtTheirCommandVersion(t *testing.T) {
	l := newLoginLab(t, fsm.WorkloadsSince-1)
	a, none := l.nodes[0], fsm.Workload{}
	l.openApproved(l.policyChange(fsm.Policy{DualControl: true}, false))
	l.signedBy(l.ruleChange("k", 1, l.alice), l.alice, l.bob)
	l.want(fsm.UnknownKind, requester, &fsm.KeyLabels{Name: "k"})
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.ruleRequest(requester, fsm.ActionSign, digestOf(1)), a))
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.earlyDeletion(requester), a))
	use := l.signedBy(l.ruleRequest(none, fsm.ActionSign, digestOf(1)), l.alice)
	deletion := l.ruleRequest(none, fsm.ActionDelete, nil)
	deletion.Use.After = 1
	l.signedBy(deletion, l.alice)
	l.signedBy(l.earlyDeletion(none), l.alice, l.bob)

	l.self(a, &fsm.VersionRaise{Version: fsm.WorkloadsSince})
	l.refused(fsm.WrongState, a, a, l.openCommand(l.ruleRequest(none, fsm.ActionSign, digestOf(2)), a))
	l.refused(fsm.WrongState, a, a, l.openCommand(l.earlyDeletion(none), a))
	l.want("", requester, &fsm.KeyUsed{Ceremony: use.Ceremony, Input: *digestOf(1)})
	l.want("", requester, &fsm.KeyDelete{Name: "k", After: 1})
}

func TestMalformedWorkloadsAreRefused(t *testing.T) {
	l := newLoginLab(t, fsm.WorkloadsSince)
	a := l.nodes[0]
	l.signedBy(l.ruleChange("k", 1, l.alice), l.alice)
	for _, w := range []fsm.Workload{
		{Subject: "without an ID"},
		{ID: requester.ID, Subject: "a\tactor_name=alice"},
		{ID: requester.ID, Subject: strings.Repeat("s", fsm.MaxShortTextLen+1)},
	} {
		l.want(fsm.BadRequest, w, &fsm.KeyLabels{Name: "k"})
		l.refused(fsm.BadRequest, a, a, l.openCommand(l.ruleRequest(w, fsm.ActionSign, digestOf(1)), a))
	}
}

func TestRecordsNameTheWorkload(t *testing.T) {
	l := newLoginLab(t, fsm.WorkloadsSince)
	l.signedBy(l.ruleChange("k", 1, l.alice), l.alice)
	use := l.signedBy(l.ruleRequest(requester, fsm.ActionSign, digestOf(1)), l.alice)
	l.want("", requester, &fsm.KeyUsed{Ceremony: use.Ceremony, Input: *digestOf(1)})
	l.want("", requester, &fsm.KeyRotate{Name: "k", Material: l.material(l.nodes[0])})
	records := slices.Collect(l.machine.State().Audit(0))
	for action, role := range map[string]string{
		"ceremony open": "asker", "ceremony approve": "asker", "key sign": "asker", "key rotate": "actor",
	} {
		if !slices.ContainsFunc(records, func(r *fsm.AuditRecord) bool {
			return r.Action == action && subject.Value(r.Detail, role+"_subject") == requester.Subject &&
				subject.Value(r.Detail, role+"_workload") == requester.ID.String()
		}) {
			t.Errorf("no record %q names the %s's workload", action, role)
		}
	}
}
