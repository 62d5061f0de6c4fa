package operator_test

import (
	"crypto/rand"
	"encoding/json"
	"reflect"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// alteredRestore is a restore that Alice has planned, in parts that a test can change.
type alteredRestore struct {
	*restoring
	doc       *plandoc.Document
	terms     plan.Restore
	statement *fsm.RestoreStatement
}

func (s *restoring) planToAlter() *alteredRestore {
	t, a := s.T, &alteredRestore{restoring: s}
	p, err := s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0]))
	must(t, err)
	file, err := p.Encode()
	must(t, err)
	var posted api.PostedPlan
	must(t, json.Unmarshal(file, &posted))
	a.doc, err = plandoc.Parse(posted.Document)
	must(t, err)
	must(t, json.Unmarshal(a.doc.Steps[0].Terms, &a.terms))
	a.statement, err = fsm.ParseRestoreStatement(a.terms.Statement)
	must(t, err)
	return a
}

// post signs the plan as Alice, and posts it at the survivor. It returns the plan's ID, or "" if the statement has no
// valid encoding.
func (a *alteredRestore) post() string {
	t := a.T
	var err error
	if a.terms.Statement, err = fsm.EncodeRestoreStatement(a.statement); err != nil {
		return ""
	}
	a.doc.Steps[0], err = plan.EncodeStep(&a.terms)
	must(t, err)
	a.doc.Nonce = rand.Text()
	q := api.PlanPostRequest{State: api.PlanRunning}
	q.Document, err = json.Marshal(a.doc)
	must(t, err)
	q.ID = api.PlanID(q.Document)
	q.Signature, err = fsm.SignMessage(a.people[0].signer, plandoc.DomainApproval, []byte(q.ID))
	must(t, err)
	q.RestoreSignature, err = fsm.SignMessage(a.people[0].signer, fsm.DomainRestore, a.terms.Statement)
	must(t, err)
	_, err = a.as(0).Client().PlanPost(t.Context(), q)
	must(t, err)
	return q.ID
}

// isSignedByBob reports whether Bob's own restore leads him to sign the plan with the given ID.
func (a *alteredRestore) isSignedByBob(id string) bool {
	bob := a.connect(a.people[1])
	defer bob.Close()
	p, err := bob.PlanRestore(a.T.Context(), a.requestOf(a.people[1]))
	return err == nil && p.ID == id && bob.ApprovePlan(a.T.Context(), p) == nil
}

func TestARestoreWithAnyTermAlteredIsNotSigned(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.replace(2)
		a := s.planToAlter()
		tried := 0
		try := func(path string) {
			if path == "members.Endpoint.Address" {
				return // the last member is lost, so its address has no effect
			}
			if id := a.post(); id != "" {
				if tried++; a.isSignedByBob(id) {
					t.Fatalf("signed with another %s", path)
				}
			}
		}
		alterEachValue(reflect.ValueOf(a.statement).Elem(), "statement", try)
		alterEachValue(reflect.ValueOf(&a.statement.Nodes[0]).Elem(), "survivor", try)
		alterEachValue(reflect.ValueOf(&a.doc.Members).Elem(), "members", try)
		alterEachValue(reflect.ValueOf(&a.doc.Members[1]).Elem(), "new member", try)
		for _, field := range []string{"Cluster", "Incarnation", "Epoch", "KCV", "NotLost", "Reason"} {
			alterEachValue(reflect.ValueOf(a.doc).Elem().FieldByName(field), field, try)
		}
		steps := a.doc.Steps
		a.doc.Steps = steps[:len(steps)-1]
		try("list of steps")
		a.doc.Steps = steps
		if tried < 30 {
			t.Errorf("only %d alterations were tried", tried)
		}

		id := a.post()
		bob := s.as(1)
		p, err := bob.ReviewPlan(t.Context(), id)
		must(t, err)
		wantText(t, bob.ApprovePlan(t.Context(), p), "must compute from their own evidence")
		if !a.isSignedByBob(id) {
			t.Error("the unaltered restore is not signed")
		}
	})
}

// An operator who comes late relies on the signatures of the others, but only while the restore is valid.
func TestTheSignaturesOfAnExpiredRestoreDoNotCount(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.changePolicy(1)
		s.operators, s.request.Expires = s.setup.People[:2], time.Minute
		s.replace(2)
		a := s.planToAlter()
		a.doc.Deadline = a.doc.Deadline.Add(time.Hour)
		id, bob := a.post(), s.as(1)
		virtualtime.Sleep(2 * time.Minute)
		p, err := bob.ReviewPlan(t.Context(), id)
		must(t, err)
		wantText(t, bob.ApprovePlan(t.Context(), p), "must compute from their own evidence")
	})
}
