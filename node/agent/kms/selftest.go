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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// The cluster can limit how many key operations a client performs, and an operation counts against that usage limit
// even if the device then fails. While the plugin is unhealthy, kube-apiserver polls it every few seconds, and each
// poll can run a self-test. To preserve the limit, self-tests back off exponentially after backoffThreshold failures.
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

// pendingTest is a self-test that has not passed yet. Retries reuse its ciphertext, and repeat only the decryption.
//
// If every retry encrypted again, a client at its usage limit would spend each newly allowed operation on encryption,
// and never reach the decryption. For a key with an approval rule, each retry would also open a new ceremony.
type pendingTest struct {
	plaintext, ciphertext []byte

	failures  int
	err       error // returned instead of a retry until notBefore
	notBefore time.Time
}

// recordFailure counts a failed attempt and, from backoffThreshold failures on, delays the next one.
func (t *pendingTest) recordFailure(err error) {
	t.failures++
	if t.failures < backoffThreshold {
		return
	}
	doublings := min(t.failures-backoffThreshold, 10) // capped to prevent an overflow
	t.err = err
	t.notBefore = time.Now().Add(min(initialBackoff<<doublings, maxBackoff))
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
	test := &p.selfTest
	test.mu.Lock()
	defer test.mu.Unlock()
	if test.version.Number != v.Number || !test.version.CreatedAt.Equal(v.CreatedAt) {
		test.version, test.passed, test.pending = v, false, pendingTest{}
	}
	if test.passed && !test.needsRetest.Load() {
		// v can arrive here after it has passed: a concurrent call may have tested it, or plugin.advance, which tests
		// a version before activating it, may be retrying because it could not save v in the plugin's state file.
		return nil
	}
	if time.Now().Before(test.pending.notBefore) {
		return test.pending.err
	}

	// Missing approvals may surface as an ordinary timeout, so observe whether the operations wait for any.
	var waitedForApprovals atomic.Bool
	ctx = approvalwait.WithObserver(ctx, func() (onWaitEnd func()) {
		waitedForApprovals.Store(true)
		return func() {}
	})
	err := p.tryRoundTrip(ctx, custodian.Ref(p.config.Key, v.Number), &test.pending)
	test.passed = err == nil
	switch {
	case err == nil:
		test.pending = pendingTest{}
		test.needsRetest.Store(false)
	case waitedForApprovals.Load() || errors.Is(err, &api.Error{Code: api.CodeUnapproved}):
		return statusErrorf(unavailable, "%s; the key has an approval rule: %s", api.Plain(err.Error()),
			hints.For(cause.KMSUnapproved))
	case slices.Contains([]code{unavailable, deadlineExceeded, internal, invalidArgument}, toStatus(err).code):
		// These failures may have counted against the usage limit. An operation that was denied does not count.
		test.pending.recordFailure(err)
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
