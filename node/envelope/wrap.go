package envelope

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// wrapAdditionalData is the additional data with which data keys are wrapped. It prevents other ciphertexts
// of the custodian's key from being accepted as data keys.
const wrapAdditionalData = "keycustodian envelope v1 data key"

// keyTimeout limits the calls to the custodian and the store for one data key. Time spent waiting for
// approvals does not count.
//
// Concurrent callers share the work of loading a data key, or of checking that the store still has it. That
// work is bounded by keyTimeout instead of the first caller's deadline, because the others need its result too.
const keyTimeout = 30 * time.Second

// KeyVersion returns the version of the custodian's key under which a data key is wrapped.
//
// To retire a version, call [Sealer.Rewrap] on every data key that is wrapped under it, and disable the
// version. Then wait for the policy's stale-for period (one hour by default) plus one minute. During that
// time, a node that is partitioned from the cluster may still wrap data keys under the version, and a store
// may still be writing them. Delete the version only after checking again that no data key uses it.
func KeyVersion(wrapped []byte) (uint32, error) {
	version, _, err := decodeWrapped(wrapped)
	return version, err
}

// Rewrap wraps a data key again, under the newest version of the custodian's key. It verifies that the
// result unwraps to the same data key. The caller must replace the old wrapped key in the store with the
// result.
func (s *Sealer) Rewrap(ctx context.Context, wrapped []byte) ([]byte, error) {
	key, id, err := s.unwrap(ctx, wrapped)
	if err != nil {
		return nil, err
	}
	defer key.Wipe()
	rewrapped, err := s.wrap(ctx, key)
	if err != nil {
		return nil, err
	}
	unwrapped, unwrappedID, err := s.unwrap(ctx, rewrapped)
	if err != nil {
		return nil, fmt.Errorf("envelope: rewrap: the new wrapped key cannot be unwrapped, keep the old one: %w", err)
	}
	unwrapped.Wipe()
	if unwrappedID != id {
		return nil, errors.New("envelope: rewrap: the new wrapped key contains another data key, keep the old one")
	}
	return rewrapped, nil
}

// wrap has the custodian encrypt a data key, and returns the result in the stored format.
func (s *Sealer) wrap(ctx context.Context, key *secret.Bytes) ([]byte, error) {
	plain := make([]byte, keySize) // a copy, because With's slice is valid only until the key is wiped
	defer secret.Wipe(plain)
	key.With(func(p []byte) { copy(plain, p) })
	response, err := s.custodian.Encrypt(ctx, s.keyName, plain, []byte(wrapAdditionalData))
	if err != nil {
		return nil, fmt.Errorf("envelope: cannot wrap a data key under %s: %w", s.keyName, err)
	}
	if response.Version == 0 {
		return nil, fmt.Errorf("envelope: cannot wrap a data key under %s: "+
			"the custodian's response has no key version, which is a bug in Config.Custodian",
			s.keyName)
	}
	return encodeWrapped(response.Version, response.Ciphertext), nil
}

// unwrap has the custodian decrypt a wrapped data key, and derives the key's ID. The caller must wipe the key.
func (s *Sealer) unwrap(ctx context.Context, wrapped []byte) (key *secret.Bytes, id [16]byte, err error) {
	version, ciphertext, err := decodeWrapped(wrapped)
	if err != nil {
		return nil, id, err
	}
	name := fmt.Sprintf("%s@%d", s.keyName, version)
	plain, err := s.custodian.Decrypt(ctx, name, ciphertext, []byte(wrapAdditionalData))
	if errors.Is(err, hsm.ErrDecryption) || errors.Is(err, &api.Error{Code: api.CodeDecryption}) {
		return nil, id, ErrOpen
	}
	if err != nil {
		return nil, id, fmt.Errorf("envelope: cannot unwrap a data key with %s: %w", name, err)
	}
	key = secret.Take(plain)
	if id, err = deriveID(key); err != nil {
		key.Wipe()
		return nil, id, err
	}
	return key, id, nil
}

// acquireSealingKey returns the data key under which to seal a value of the given size. It switches to a
// new data key if the current one has reached a limit, if the version that wraps it is destroyed, or if checkRow
// cannot confirm that the store still has it. The caller must release the key, using cache.releaseAfterSeal if it
// has sealed anything.
func (s *Sealer) acquireSealingKey(ctx context.Context, bytes uint64) (*dataKey, error) {
	for {
		// The action is actionStore if d is new and must be written to the store. It is actionCheck if it is
		// time to confirm that the store still has d.
		d, action, err := s.cache.acquireForSeal(bytes)
		if err != nil {
			return nil, err
		}
		if action == actionStore {
			s.storeInBackground(ctx, d)
		}
		if _, err := s.cache.await(ctx, d); err != nil {
			return nil, err // await has released d
		}
		if action == actionStore {
			return d, nil
		}
		if action == actionCheck {
			err = s.checkRow(ctx, d)
		}
		if err == nil && !s.isVersionDestroyed(d) {
			return d, nil
		}
		if err != nil && ctx.Err() != nil {
			s.cache.release(d)
			return nil, err
		}
		s.cache.releaseAndStopSealing(d) // the next iteration gets a new data key
	}
}

// isVersionDestroyed reports whether the custodian knows that it has destroyed the key version under which d was
// stored at its last check.
func (s *Sealer) isVersionDestroyed(d *dataKey) bool {
	reporter, ok := s.custodian.(destructionReporter)
	return ok && reporter.IsVersionDestroyed(s.keyName, s.cache.rowOf(d).version)
}

// errNeedsApprovals aborts a shared fetch that would otherwise wait for approvals.
var errNeedsApprovals = errors.New("envelope: unwrapping the data key requires approval")

// acquireKeyByID returns the data key with the given ID, fetching it if necessary. The caller must release it.
//
// Concurrent callers share one fetch. If the custodian's key requires approvals, however, each caller
// requests them separately, because each has its own reason and deadline. The first caller to obtain the
// data key adds it to the cache.
func (s *Sealer) acquireKeyByID(ctx context.Context, id [16]byte) (*dataKey, error) {
	var ownKey *secret.Bytes // result of this caller's own fetch in the previous iteration
	for {
		d, startedLoad, err := s.acquireAndStartLoad(ctx, id, ownKey)
		if err != nil {
			return nil, err
		}
		d, err = s.cache.await(ctx, d)
		otherCallerUnapproved := !startedLoad && errors.Is(err, &api.Error{Code: api.CodeUnapproved})
		if !errors.Is(err, errNeedsApprovals) && !otherCallerUnapproved {
			return d, err
		}

		// The shared fetch would have waited for approvals, or another caller started it and did not obtain them.
		// Fetch the key again with this caller's context.
		fetchCtx, cancel := approvalwait.WithTimeout(ctx, keyTimeout)
		ownKey, err = s.fetch(fetchCtx, id)
		cancel()
		if err != nil {
			return nil, err
		}
	}
}

// acquireAndStartLoad acquires the cache entry for id. If the entry is new, it is loaded from ownKey, or by a
// shared fetch if ownKey is nil. An ownKey that is not added to the cache is wiped.
func (s *Sealer) acquireAndStartLoad(
	ctx context.Context, id [16]byte, ownKey *secret.Bytes,
) (d *dataKey, startedLoad bool, err error) {
	d, missing, err := s.cache.acquireForOpen(id)
	if err != nil || !missing { // the cache is closed, or already has an entry
		if ownKey != nil {
			ownKey.Wipe()
		}
		return d, false, err
	}
	if ownKey != nil {
		s.cache.load(ctx, d, func(context.Context) (*secret.Bytes, error) { return ownKey, nil })
		return d, true, nil
	}
	go s.cache.load(ctx, d, func(ctx context.Context) (*secret.Bytes, error) {
		return s.fetchWithoutWaiting(ctx, id)
	})
	return d, true, nil
}

// fetchWithoutWaiting is like fetch, but returns errNeedsApprovals instead of waiting for approvals.
func (s *Sealer) fetchWithoutWaiting(ctx context.Context, id [16]byte) (*secret.Bytes, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// The custodian calls this observer when it starts to wait for approvals.
	onWaitStart := func() (onWaitEnd func()) {
		cancel(errNeedsApprovals)
		return func() {}
	}
	key, err := s.fetch(approvalwait.WithObserver(ctx, onWaitStart), id)
	if err != nil && context.Cause(ctx) == errNeedsApprovals {
		return nil, errNeedsApprovals
	}
	return key, err
}

// fetch reads a data key from the store and unwraps it. It returns ErrOpen if the key does not match id.
func (s *Sealer) fetch(ctx context.Context, id [16]byte) (*secret.Bytes, error) {
	wrapped, err := s.store.Get(ctx, id)
	if err != nil {
		return nil, fmt.Errorf("envelope: cannot look up a data key: %w", err)
	}
	key, unwrappedID, err := s.unwrap(ctx, wrapped)
	if err != nil {
		return nil, err
	}
	if unwrappedID != id {
		key.Wipe()
		return nil, ErrOpen
	}
	return key, nil
}
