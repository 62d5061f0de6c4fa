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

// wrapAdditionalData is the additional data of wrapped data keys. It keeps anything else that the
// custodian's key encrypted from being accepted as a data key.
const wrapAdditionalData = "keycustodian envelope v1 data key"

// keyTimeout is how long the custodian and the store may take for one data key. The context of
// the first caller does not limit it, because other callers wait for the same answer. A wait
// for approvals does not count.
const keyTimeout = 30 * time.Second

// KeyVersion returns the version of the custodian's key under which a data key is wrapped.
//
// To retire a version: Rewrap every data key that names it, disable the version, wait, check
// again that no data key names it, and only then delete it. Wait for the policy's stale-for,
// by default an hour, and one minute more. In that time a custodian that was cut off may
// still wrap data keys under the version, and a store may still be writing them.
func KeyVersion(wrapped []byte) (uint32, error) {
	version, _, err := decodeWrapped(wrapped)
	return version, err
}

// Rewrap wraps a data key again, under the newest version of the custodian's key. Replace the
// old wrapped key in the store with the result. Rewrap has unwrapped it and checked that it
// is the same data key.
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

func (s *Sealer) wrap(ctx context.Context, key *secret.Bytes) ([]byte, error) {
	plain := make([]byte, keySize) // a copy, because With's slice is valid only while the secret is
	defer secret.Wipe(plain)
	key.With(func(p []byte) { copy(plain, p) })
	response, err := s.custodian.Encrypt(ctx, s.key, plain, []byte(wrapAdditionalData))
	if err != nil {
		return nil, fmt.Errorf("envelope: wrap a data key under %s: %w", s.key, err)
	}
	if response.Version == 0 {
		return nil, fmt.Errorf("envelope: wrap a data key under %s: the custodian's answer has no version", s.key)
	}
	return encodeWrapped(response.Version, response.Ciphertext), nil
}

func (s *Sealer) unwrap(ctx context.Context, wrapped []byte) (key *secret.Bytes, id [16]byte, err error) {
	version, ciphertext, err := decodeWrapped(wrapped)
	if err != nil {
		return nil, id, err
	}
	name := fmt.Sprintf("%s@%d", s.key, version)
	plain, err := s.custodian.Decrypt(ctx, name, ciphertext, []byte(wrapAdditionalData))
	if errors.Is(err, hsm.ErrDecryption) || errors.Is(err, &api.Error{Code: api.CodeDecryption}) {
		return nil, id, ErrOpen
	}
	if err != nil {
		return nil, id, fmt.Errorf("envelope: unwrap a data key with %s: %w", name, err)
	}
	key = secret.Take(plain)
	if id, err = deriveID(key); err != nil {
		key.Wipe()
		return nil, id, err
	}
	return key, id, nil
}

// acquireSealingKey returns the data key for new values, and makes a new one where a limit is reached or
// the store does not keep the old one. The caller calls cache.releaseAfterSeal with it.
func (s *Sealer) acquireSealingKey(ctx context.Context, bytes uint64) (*dataKey, error) {
	for {
		d, action, err := s.cache.acquireForSeal(bytes)
		if err != nil {
			return nil, err
		}
		if action == actionStore {
			s.storeInBackground(ctx, d)
		}
		if d, err = s.cache.await(ctx, d); err != nil || action != actionCheck {
			return d, err
		}
		if err = s.checkRow(ctx, d); err == nil {
			return d, nil
		}
		if ctx.Err() != nil {
			s.cache.release(d)
			return nil, err
		}
		s.cache.releaseAndStopSealing(d)
	}
}

// errNeedsApprovals ends a fetch for several callers that would wait for approvals.
var errNeedsApprovals = errors.New("envelope: the data key needs approvals")

// acquireKeyByID returns the data key with this ID. The caller releases it.
//
// Callers share one fetch, but no wait for approvals: each has its own reason and its own deadline.
// So each asks for them by itself, and the first to get the data key puts it into the cache.
func (s *Sealer) acquireKeyByID(ctx context.Context, id [16]byte) (*dataKey, error) {
	var approved *secret.Bytes
	for {
		d, missing, err := s.cache.acquireForOpen(id)
		switch own := approved; {
		case err == nil && missing && own != nil:
			s.cache.load(ctx, d, func(context.Context) (*secret.Bytes, error) { return own, nil })
		case err == nil && missing:
			go s.cache.load(ctx, d, func(ctx context.Context) (*secret.Bytes, error) { return s.fetchWithoutWaiting(ctx, id) })
		case own != nil:
			own.Wipe()
		}
		if err != nil {
			return nil, err
		}
		d, err = s.cache.await(ctx, d)
		if !errors.Is(err, errNeedsApprovals) && (missing || !errors.Is(err, &api.Error{Code: api.CodeUnapproved})) {
			return d, err
		}
		fetchCtx, cancel := approvalwait.WithTimeout(ctx, keyTimeout)
		approved, err = s.fetch(fetchCtx, id)
		if cancel(); err != nil {
			return nil, err
		}
	}
}

// fetchWithoutWaiting is fetch, but returns errNeedsApprovals instead of waiting for approvals.
func (s *Sealer) fetchWithoutWaiting(ctx context.Context, id [16]byte) (*secret.Bytes, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	key, err := s.fetch(approvalwait.WithObserver(ctx, func() func() {
		cancel(errNeedsApprovals)
		return func() {}
	}), id)
	if err != nil && context.Cause(ctx) == errNeedsApprovals {
		return nil, errNeedsApprovals
	}
	return key, err
}

// fetch reads a data key from the store, and unwraps it.
func (s *Sealer) fetch(ctx context.Context, id [16]byte) (*secret.Bytes, error) {
	wrapped, err := s.store.Get(ctx, id)
	if err != nil {
		return nil, fmt.Errorf("envelope: look up a data key: %w", err)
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
