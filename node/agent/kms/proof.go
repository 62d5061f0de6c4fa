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

// A use counts against a limit even if a device then fails, and kube-apiserver asks every few seconds
// while the plugin is not healthy. So after backoffThreshold such failures, proofs have a pause between them,
// which doubles.
const (
	backoffThreshold = 3
	initialBackoff   = 10 * time.Second
	maxBackoff       = 5 * time.Minute
)

// selfTestState has the state of the tests that a version encrypts and decrypts.
type selfTestState struct {
	needsRetest atomic.Bool // a request has failed, and the version in use has not worked since

	mu      sync.Mutex // held during a proof
	version version
	passed  bool // the last proof, of that version
	pending pendingTest
}

// pendingTest is a test that has not passed yet. Its ciphertext is kept. Otherwise each try would spend on
// an encryption the one use that a limit has just set free, or would open another ceremony.
type pendingTest struct {
	plaintext, ciphertext []byte

	failures  int
	err       error // of the last failure that counts
	notBefore time.Time
}

// note takes the outcome of a request of kube-apiserver. An error about its input, a limit or approvals
// says nothing about whether the version works.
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

// runSelfTest checks that a version encrypts and decrypts a test value.
func (p *plugin) runSelfTest(ctx context.Context, v version) error {
	s := &p.selfTest
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.version.Number != v.Number || !s.version.CreatedAt.Equal(v.CreatedAt) {
		s.version, s.passed, s.pending = v, false, pendingTest{}
	}
	if s.passed && !s.needsRetest.Load() { // another call was faster, or the version could not be stored
		return nil
	}
	t := &s.pending
	if time.Now().Before(t.notBefore) {
		return t.err
	}
	var waited atomic.Bool
	err := p.tryRoundTrip(approvalwait.WithObserver(ctx, func() func() { waited.Store(true); return func() {} }), agent.Ref(p.config.Key, v.Number), t)
	switch s.passed = err == nil; {
	case err == nil:
		s.pending = pendingTest{}
		s.needsRetest.Store(false)
	case waited.Load() || errors.Is(err, &api.Error{Code: api.CodeUnapproved}):
		return statusErrorf(unavailable, "%s; a key with a rule needs nodectl key request for the uses of Kubernetes", api.Plain(err.Error()))
	case slices.Contains([]code{unavailable, deadlineExceeded, internal, invalidArgument}, toStatus(err).code): // a refused use does not count
		if t.failures++; t.failures >= backoffThreshold {
			t.err, t.notBefore = err, time.Now().Add(min(initialBackoff<<min(t.failures-backoffThreshold, 10), maxBackoff))
		}
	}
	return err
}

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
		t.ciphertext = nil // the encryption may have been wrong
	}
	return err
}
