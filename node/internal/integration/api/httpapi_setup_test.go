package api_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// entry has the parts of a request to enter.
type entry struct {
	plandoc.Document
	caller  *nodetest.Operator
	signers []*nodetest.Operator
	domain  fsm.Domain
	token   api.JoinToken
}

func prepareSpare(c *nodetest.Cluster, m *nodetest.Member) {
	cluster, set := c.Leader().Pins()
	request := api.SetupPrepareRequest{Operators: set.Operators, Approvals: set.Approvals, Cluster: cluster.ID}
	_, err := c.Socket(m).SetupPrepare(c.T.Context(), request)
	clustertest.Must(c.T, err)
}

// enterWith sends a valid request, after change has altered it.
func enterWith(c *nodetest.Cluster, m *nodetest.Member, token *api.JoinToken, change func(*entry)) error {
	cluster, _ := c.Leader().Pins()
	own := api.Endpoint{ID: m.ID().String(), Name: m.Name, Fingerprint: m.Fingerprint().String()}
	e := entry{plandoc.Document{
		Format: plandoc.Format, Author: c.Operators[0].Public().Fingerprint().String(), Cluster: cluster.ID,
		Created: time.Now().Add(-time.Hour), Deadline: time.Now().Add(time.Hour),
		Members: []plandoc.Member{{Endpoint: cluster.Members[0]}, {Endpoint: own, Joins: true}},
	}, c.Operators[0], []*nodetest.Operator{c.Operators[0], c.Operators[1]}, plandoc.DomainApproval, *token}
	change(&e)
	content, err := json.Marshal(e.Document)
	clustertest.Must(c.T, err)
	request := api.SetupEnterRequest{Plan: content}
	request.Token, err = e.token.Text()
	clustertest.Must(c.T, err)
	for _, o := range e.signers {
		signature, err := fsm.SignMessage(o.Key, e.domain, []byte(api.PlanID(content)))
		clustertest.Must(c.T, err)
		request.Signatures = append(request.Signatures, signature)
	}
	_, err = clustertest.Dial(c, e.caller, m).SetupEnter(c.T.Context(), request)
	return err
}

func TestAMalformedEscrowRequestWaitsForNoMajority(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true})
		caller := clustertest.Dial(c, c.Operators[0], c.Members[1])
		c.Members[0].Close()
		var q api.EscrowCollectRequest
		q.Ceremony, q.Person = "no ID", "x"
		began := time.Now()
		_, err := caller.EscrowCollect(t.Context(), q)
		if took := time.Since(began); !errors.Is(err, &api.Error{Code: api.CodeBadRequest}) || took > 0 {
			t.Errorf("after %v: %v", took, err)
		}
	})
}

func TestAPreparedNodeEntersOnlyByItsPlan(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2, Blank: true})
		m, stranger, token := c.NewMember(), nodetest.NewOperator("stranger"), c.Token()
		m.Start()
		refused := func(want string, change func(*entry)) {
			t.Helper()
			if err := enterWith(c, m, token, change); err == nil || !strings.Contains(err.Error(), want) {
				t.Fatalf("want %q, got %v", want, err)
			}
		}
		refused("no cluster", func(*entry) {})
		prepareSpare(c, m)
		refused("no cluster", func(e *entry) { e.caller = stranger })
		refused("only the author", func(e *entry) { e.caller = c.Operators[1] })
		refused("1 of the 2 approvals", func(e *entry) { e.signers[1] = e.signers[0] })
		refused("1 of the 2 approvals", func(e *entry) { e.signers[1] = stranger })
		refused("0 of the 2 approvals", func(e *entry) { e.domain = plandoc.DomainCancel })
		refused("this node's key", func(e *entry) { e.Members[1].Fingerprint = e.Author })
		refused("the plan is for another", func(e *entry) { e.Cluster = "" })
		refused("has expired", func(e *entry) { e.Deadline = time.Now() })
		refused("operators differ", func(e *entry) { e.token.Operators[0]++ })
		refused("not issued by a trusted member", func(e *entry) { e.token.Fingerprint[0]++ })
		refused("not issued by a trusted member", func(e *entry) { e.Members[0].Leaves, e.Members[0].Stolen = true, true })
		if _, err := clustertest.Dial(c, c.Operators[0], m).ClusterStatus(t.Context()); err == nil {
			t.Error("a named operator may use another route")
		}
		clustertest.Must(t, enterWith(c, m, token, func(*entry) {}))
		refused("already in a cluster", func(*entry) {})
	})
}

func TestEscrowFilesGoOnlyToTheApproversOfAPlan(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 3, Approvals: 2})
		alice, request := operator.New(c.OperatorConfig(0)), api.EscrowRequest{Threshold: 2}
		for _, name := range []string{"x", "y"} {
			identity, err := testage.GenerateIdentity()
			clustertest.Must(t, err)
			request.People = append(request.People,
				api.EscrowPerson{Name: name, Recipient: identity.Recipient().String()})
		}
		request.Reason = "[plan 0123456789abcdef0123456789abcdef step 1]"
		if _, err := alice.Escrow(t.Context(), request); err == nil {
			t.Error("a reason imitated a plan's step")
		}
		for reason, allowed := range map[string]int{"by hand": 0, "[plan B] by hand": 0, "by field": 2} {
			request.Reason, request.AllowCollection = reason, reason == "by field"
			opened, err := alice.Escrow(t.Context(), request)
			clustertest.Must(t, err)
			review, err := alice.Review(t.Context(), opened.ID)
			clustertest.Must(t, err)
			if review.Terms.AllowCollection != request.AllowCollection {
				t.Errorf("%s: the signed field is not as requested", reason)
			}
			if strings.Contains(fmt.Sprint(review.Warnings), "can download everybody's") != (allowed > 0) {
				t.Errorf("%s: the review warns of %q", reason, review.Warnings)
			}
			collect := func(who int) error {
				var q api.EscrowCollectRequest
				q.Ceremony, q.Person = opened.ID, "x"
				_, err := clustertest.Dial(c, c.Operators[who], c.Leader()).EscrowCollect(t.Context(), q)
				return err
			}
			if collect(0) == nil {
				t.Fatal("got a file with one approval")
			}
			clustertest.Must(t, c.Operators[1].Approve(t.Context(), c.Leader().Node, review.Terms.Ceremony))
			for who := range c.Operators {
				if who < allowed {
					c.Eventually("the file is dealt", func() bool { return collect(who) == nil })
				} else if err := collect(who); !errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
					t.Errorf("%s, operator %d: %v", reason, who, err)
				}
			}
			_, err = alice.Deny(t.Context(), review, "")
			clustertest.Must(t, err)
		}
	})
}

func TestAPlanSetsTheFirstPolicyButBeginsNoRebuild(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2, Blank: true})
		former, set := c.Leader().Pins()
		m, token := c.NewMember(), c.Token()
		m.Start()
		_, err := c.Socket(m).SetupPrepare(t.Context(), api.SetupPrepareRequest{Operators: set.Operators, Approvals: 2})
		clustertest.Must(t, err)
		begin := func(from ...string) error {
			terms, _ := json.Marshal(plandoc.Init{
				Name: "new", Node: m.ID().String(), DualControl: true, RebuiltFrom: from,
				Policy: &api.Policy{Copies: 3, Threshold: 3, DeleteAfterSeconds: 1, Rebuilding: new(false)},
			})
			return enterWith(c, m, token, func(e *entry) { e.Cluster, e.Steps = "", []plandoc.Step{{Kind: plandoc.KindInit, Terms: terms}} })
		}
		if err := begin(former.ID); !errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
			t.Fatal(err)
		}
		clustertest.Must(t, begin())
		got, _ := m.View().Cluster()
		if p := got.Policy; p.Rebuilding || !p.DualControl || p.Copies != 3 || p.Threshold != 3 {
			t.Errorf("got %+v", got)
		}
	})
}
