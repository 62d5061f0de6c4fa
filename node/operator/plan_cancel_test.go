package operator_test

import (
	"bytes"
	"crypto"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// slowToDeny is a key that lets something happen before it signs a denial.
type slowToDeny struct {
	crypto.Signer
	meanwhile func()
}

func (k slowToDeny) Sign(random io.Reader, message []byte, options crypto.SignerOpts) ([]byte, error) {
	if bytes.Contains(message, []byte(fsm.DomainDeny)) {
		k.meanwhile()
	}
	return k.Signer.Sign(random, message, options)
}

func TestAStepThatEndsMeanwhileDoesNotFailACancellation(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		file := l.propose(nil, l.reshare(2))
		author := l.follow(theAuthor, file)
		l.awaitAuthor()
		l.configs[theLatecomer].Signer = slowToDeny{l.configs[theLatecomer].Signer, func() {
			l.approveWithoutPlan(l.ceremonies()[0])
			l.Eventually("the step ends", func() bool { return l.ceremonies()[0].Outcome != "" })
		}}
		op := l.as(theLatecomer)
		p, err := op.ReadPlan(l.ctx, file)
		must(t, err)
		must(t, op.CancelPlan(l.ctx, p, "wrong day"))
		<-author // it may have seen the end of its plan, or the cancellation
		if c := l.ceremonies()[0]; c.Outcome != string(fsm.OutcomeSuccess) {
			t.Errorf("the ceremony is %s", c.State)
		}
	})
}

func TestCancellingAPlanRevokesItsJoinTokens(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		ctx, author := t.Context(), r.as(0)
		p, err := author.PlanClusterChange(ctx, clusterChange{Add: r.codes("fourth")})
		must(t, err)
		must(t, author.ApprovePlan(ctx, p))
		file, err := p.Encode()
		must(t, err)
		// The author's program has stopped after it registered the token. The other tokens are not the plan's.
		for _, token := range []struct {
			who  int
			name string
		}{{0, "fourth"}, {0, "fifth"}, {1, "fourth"}} {
			_, _, err := r.as(token.who).CreateJoinToken(ctx, api.TokenCreateRequest{Name: token.name}, "")
			must(t, err)
		}

		other := r.as(1)
		p, err = other.ReadPlan(ctx, file)
		must(t, err)
		must(t, other.CancelPlan(ctx, p, "wrong machine"))
		virtualtime.Sleep(time.Second)
		list, err := other.Client().TokenList(ctx)
		must(t, err)
		isOfPlan := func(token api.Token) bool { return token.Name == "fourth" && token.Made.By.Name == p.Author }
		if len(list.Tokens) != 2 || slices.ContainsFunc(list.Tokens, isOfPlan) {
			t.Errorf("the remaining tokens are %+v", list.Tokens)
		}
	})
}
