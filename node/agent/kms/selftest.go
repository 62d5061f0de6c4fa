package kms

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// A key operation counts against the client's limits even if the device then fails, and kube-apiserver polls every few
// seconds while the plugin is unhealthy. After backoffThreshold such failures, self-tests back off exponentially.
const (
	backoffThreshold = 3
	initialBackoff   = 10 * time.Second
	maxBackoff       = 5 * time.Minute
)

// selfTestState is the state of the self-test, which checks that a key version can encrypt and decrypt a random value.
type selfTestState struct {
	needsRetest atomic.Bool // a request has failed, and no encryption or self-test has succeeded since

	mu      sync.Mutex // held during a self-test; guards the fields below
	version version    // the version that was tested last
	passed  bool       // whether that test passed
	pending pendingTest
}

// pendingTest is a self-test that has not passed yet. Retries reuse its ciphertext. Otherwise, whenever a limit allowed
// one more operation, the retry would spend it on encryption. With an approval rule, each would open a new ceremony.
type pendingTest struct {
	plaintext, ciphertext []byte

	failures  int
	err       error // returned instead of a retry until notBefore
	notBefore time.Time
}

// recordOutcome updates needsRetest with the result of a request from kube-apiserver. It ignores errors about the
// input, a limit or approvals, which do not show whether the version works.
func (s *selfTestState) recordOutcome(err error) {
	if err == nil {
		s.needsRetest.Store(false)
		return
	}
	switch toStatus(err).code {
	case unavailable, deadlineExceeded, permissionDenied, internal:
		s.needsRetest.Store(true)
	}
}

// runSelfTest checks that v can encrypt and decrypt a test value. It returns the previous result if v has passed and
// needs no retest, or during a backoff.
func (p *plugin) runSelfTest(ctx context.Context, v version) error {
	s := &p.selfTest
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.version.Number != v.Number || !s.version.CreatedAt.Equal(v.CreatedAt) {
		s.version, s.passed, s.pending = v, false, pendingTest{}
	}
	if s.passed && !s.needsRetest.Load() { // a concurrent call has tested v, or v passed but could not be saved
		return nil
	}
	t := &s.pending
	if time.Now().Before(t.notBefore) {
		return t.err
	}

	var waited atomic.Bool // set if the test had to wait for approvals
	ctx = approvalwait.WithObserver(ctx, func() func() { waited.Store(true); return func() {} })
	err := p.tryRoundTrip(ctx, agent.Ref(p.config.Key, v.Number), t)
	s.passed = err == nil
	switch {
	case err == nil:
		s.pending = pendingTest{}
		s.needsRetest.Store(false)
	case waited.Load() || errors.Is(err, &api.Error{Code: api.CodeUnapproved}):
		return statusErrorf(unavailable, "%s; a key with a rule needs nodectl key request for the uses of Kubernetes",
			api.Plain(err.Error()))
	case slices.Contains([]code{unavailable, deadlineExceeded, internal, invalidArgument}, toStatus(err).code):
		// These failures may have counted against a limit. An operation that was denied does not count.
		if t.failures++; t.failures >= backoffThreshold {
			doublings := min(t.failures-backoffThreshold, 10) // capped to prevent an overflow
			t.err, t.notBefore = err, time.Now().Add(min(initialBackoff<<doublings, maxBackoff))
		}
	}
	return err
}

// tryRoundTrip encrypts a random value, unless t already has a ciphertext, and verifies the decryption.
func (p *plugin) tryRoundTrip(ctx context.Context, ref string, t *pendingTest) error {
	if t.ciphertext == nil {
		t.plaintext = []byte(rand.Text())
		encrypted, err := p.custodian.Encrypt(ctx, ref, t.plaintext, nil)
		if err != nil {
			return err
		}
		t.ciphertext = encrypted.Ciphertext
	}
	err := p.verifyDecryption(ctx, ref, t.ciphertext, t.plaintext)
	if err != nil && (toStatus(err).code == internal || toStatus(err).code == invalidArgument) {
		t.ciphertext = nil // the ciphertext may be faulty, so the next attempt encrypts again
	}
	return err
}
