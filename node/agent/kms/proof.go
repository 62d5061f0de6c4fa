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
// while the plugin is not healthy. So after quickTries such failures, proofs have a pause between them,
// which doubles.
const (
	quickTries   = 3
	firstPause   = 10 * time.Second
	longestPause = 5 * time.Minute
)

// proofs has the state of the tests that a version encrypts and decrypts.
type proofs struct {
	doubted atomic.Bool // a request has failed, and the version in use has not worked since

	mu      sync.Mutex // held during a proof
	of      version
	passed  bool // the last proof, of that version
	pending proof
}

// proof is a test that has not passed yet. Its ciphertext is kept. Otherwise each try would spend on
// an encryption the one use that a limit has just set free, or would open another ceremony.
type proof struct {
	plaintext, ciphertext []byte

	failures  int
	err       error // of the last failure that counts
	notBefore time.Time
}

// note takes the outcome of a request of kube-apiserver. An error about its input, a limit or approvals
// says nothing about whether the version works.
func (p *proofs) note(err error) {
	if err == nil {
		p.doubted.Store(false)
		return
	}
	switch explain(err).code {
	case unavailable, deadlineExceeded, permissionDenied, internal:
		p.doubted.Store(true)
	}
}

// prove checks that a version encrypts and decrypts a test value.
func (p *plugin) prove(ctx context.Context, v version) error {
	s := &p.proofs
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.of.Number != v.Number || !s.of.CreatedAt.Equal(v.CreatedAt) {
		s.of, s.passed, s.pending = v, false, proof{}
	}
	if s.passed && !s.doubted.Load() { // another call was faster, or the version could not be stored
		return nil
	}
	t := &s.pending
	if time.Now().Before(t.notBefore) {
		return t.err
	}
	var waited atomic.Bool
	err := p.try(approvalwait.WithObserver(ctx, func() func() { waited.Store(true); return func() {} }), agent.Ref(p.config.Key, v.Number), t)
	switch s.passed = err == nil; {
	case err == nil:
		s.pending = proof{}
		s.doubted.Store(false)
	case waited.Load() || errors.Is(err, &api.Error{Code: api.CodeUnapproved}):
		return refuse(unavailable, "%s; a key with a rule needs nodectl key request for the uses of Kubernetes", api.Plain(err.Error()))
	case slices.Contains([]code{unavailable, deadlineExceeded, internal, invalidArgument}, explain(err).code): // a refused use does not count
		if t.failures++; t.failures >= quickTries {
			t.err, t.notBefore = err, time.Now().Add(min(firstPause<<min(t.failures-quickTries, 10), longestPause))
		}
	}
	return err
}

func (p *plugin) try(ctx context.Context, ref string, t *proof) error {
	if t.ciphertext == nil {
		t.plaintext = []byte(rand.Text())
		sealed, err := p.custodian.Encrypt(ctx, ref, t.plaintext, nil)
		if err != nil {
			return err
		}
		t.ciphertext = sealed.Ciphertext
	}
	err := p.opensTo(ctx, ref, t.ciphertext, t.plaintext)
	if err != nil && (explain(err).code == internal || explain(err).code == invalidArgument) {
		t.ciphertext = nil // the encryption may have been wrong
	}
	return err
}
