package board_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/board"
)

var (
	alice = board.Caller{Name: "alice", Fingerprint: strings.Repeat("a", 64), Role: api.Operator}
	bob   = board.Caller{Name: "bob", Fingerprint: strings.Repeat("b", 64), Role: api.Operator}
	dana  = board.Caller{Name: "dana", Fingerprint: strings.Repeat("d", 64), Role: api.Approver}
	erin  = board.Caller{Name: "erin", Fingerprint: strings.Repeat("e", 64), Role: api.Approver}
)

type fixture struct {
	board.Board
	t   *testing.T
	now time.Time
}

func request(document string, state api.PlanState, approvers ...string) api.PlanPostRequest {
	return api.PlanPostRequest{
		ID: api.PlanID([]byte(document)), Document: []byte(document), Approvers: approvers,
		PlanProgress: api.PlanProgress{State: state},
	}
}

func (f *fixture) post(by board.Caller, document string, state api.PlanState, approvers ...string) api.PostedPlan {
	f.t.Helper()
	f.now = f.now.Add(time.Second)
	posted, err := f.Post(by, request(document, state, approvers...), f.now)
	if err != nil {
		f.t.Fatal(err)
	}
	return posted
}

func (f *fixture) sees(by board.Caller, document string) bool {
	shown, err := f.Lookup(by, api.PlanID([]byte(document))[:8], f.now)
	return err == nil && string(shown.Document) == document
}

func TestAnOperatorDisplacesOnlyTheirOwnPlans(t *testing.T) {
	f := &fixture{t: t}
	f.post(alice, "hers", api.PlanRunning, dana.Fingerprint)
	f.post(bob, "hers", api.PlanDone)
	f.post(bob, "his, which she follows", api.PlanRunning)
	f.post(alice, "his, which she follows", api.PlanRunning)
	for i := range 10 * api.MaxPlansPerCaller {
		f.post(bob, fmt.Sprint(i), api.PlanRunning)
	}
	f.post(alice, "her next", api.PlanRunning)
	if !f.sees(dana, "hers") || !f.sees(alice, "his, which she follows") || !f.sees(alice, "her next") {
		t.Error("a plan of alice is gone")
	}
	if got := len(f.List(alice, f.now).Plans); got != api.MaxPlansPerCaller+3 || f.sees(bob, "0") {
		t.Errorf("the board has %d plans, or bob's oldest", got)
	}
}

func TestEndedPlansAreDroppedFirst(t *testing.T) {
	f := &fixture{t: t}
	f.post(alice, "unfinished", api.PlanStopped)
	for i := range api.MaxPlansPerCaller {
		f.post(alice, fmt.Sprint(i), api.PlanDone)
	}
	f.post(alice, "2", api.PlanDone) // takes no more room
	if !f.sees(alice, "unfinished") || f.sees(alice, "0") || !f.sees(alice, "1") {
		t.Errorf("%+v", f.List(alice, f.now))
	}
}

func TestAnApproverSeesOnlyPlansThatNameIt(t *testing.T) {
	f := &fixture{t: t}
	f.post(alice, "named", api.PlanRunning, dana.Fingerprint)
	f.post(alice, "other", api.PlanRunning)
	f.post(dana, "named", api.PlanRunning, erin.Fingerprint)
	if len(f.List(dana, f.now).Plans) != 1 || f.sees(dana, "other") || f.sees(erin, "named") {
		t.Error("an approver sees a plan for which no operator has named it")
	}
	for _, document := range []string{"other", "new"} {
		_, err := f.Post(dana, request(document, api.PlanRunning, dana.Fingerprint), f.now)
		if !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
			t.Errorf("%s: %v", document, err)
		}
	}
}

func TestACancellationStays(t *testing.T) {
	f := &fixture{t: t}
	f.post(alice, "plan", api.PlanCancelled)
	f.post(bob, "plan", api.PlanRunning)
	got := f.post(alice, "plan", api.PlanRunning).Reports
	if len(got) != 2 || got[0].State != api.PlanCancelled || got[0].AgeSeconds != 2 || got[1].State != api.PlanRunning {
		t.Errorf("%+v", got)
	}
}

func TestReportsExpire(t *testing.T) {
	f := &fixture{t: t}
	f.post(alice, "old", api.PlanRunning)
	f.now = f.now.Add(api.PlanRetention)
	f.post(alice, "new", api.PlanRunning)
	f.post(bob, "of a removed operator", api.PlanRunning, dana.Fingerprint)
	f.post(dana, "of a removed operator", api.PlanRunning)
	f.Expire(f.now, func(c board.Caller) bool { return c != bob })
	if list := f.List(alice, f.now); len(list.Plans) != 1 || !f.sees(alice, "new") {
		t.Errorf("%+v", list)
	}
}

func TestWrongPostsAreRefused(t *testing.T) {
	type post = api.PlanPostRequest
	long := strings.Repeat("x", api.MaxPlanReport+1)
	many := slices.Repeat([]string{dana.Fingerprint}, api.MaxPlanApprovers+1)
	for name, row := range map[string]struct {
		change func(*post)
		want   api.Code
	}{
		"another document": {func(q *post) { q.Document = []byte("other") }, api.CodeBadRequest},
		"no document":      {func(q *post) { q.Document = nil }, api.CodeNotFound},
		"large document":   {func(q *post) { q.Document = make([]byte, api.MaxPlan+1) }, api.CodeTooLarge},
		"long restore":     {func(q *post) { q.RestoreSignature = []byte(long) }, api.CodeBadRequest},
		"unknown state":    {func(q *post) { q.State = "fine" }, api.CodeBadRequest},
		"negative count":   {func(q *post) { q.Done = -1 }, api.CodeBadRequest},
		"long detail":      {func(q *post) { q.Detail = long }, api.CodeBadRequest},
		"long signature":   {func(q *post) { q.Signature = []byte(long) }, api.CodeBadRequest},
		"long fingerprint": {func(q *post) { q.Approvers = []string{long} }, api.CodeBadRequest},
		"many approvers":   {func(q *post) { q.Approvers = many }, api.CodeBadRequest},
	} {
		f, q := &fixture{t: t}, request("plan", api.PlanRunning)
		row.change(&q)
		_, err := f.Post(alice, q, f.now)
		if !errors.Is(err, &api.Error{Code: row.want}) || len(f.List(alice, f.now).Plans) > 0 {
			t.Errorf("%s: %v", name, err)
		}
	}
}
