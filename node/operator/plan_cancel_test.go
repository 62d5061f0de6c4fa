package operator_test

import (
	"bytes"
	"crypto"
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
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
