//go:build pkcs11

package pkcs11

import (
	"errors"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// session is a PKCS#11 session, which one operation uses at a time. It caches the object handles that it
// has looked up.
type session struct {
	*token
	handle    pkcs11.SessionHandle
	keys      map[hsm.Slot]keyHandle
	wrapping  wrapping // the key under which the token exports keys; zero until first needed
	inTrial   bool     // the token is being tested: new keys are temporary, and public unless the user is logged in
	holdsLock bool     // the session holds token.objectsMu
}

// keyHandle pairs a key with a session's handle for it. A module may reuse the handle of a deleted key, so
// a cached handle is valid only while its slot still holds the same key.
type keyHandle struct {
	key    *key
	handle pkcs11.ObjectHandle
}

// pool limits the number of concurrent sessions, and retains idle ones for reuse.
//
// A module logs the user out when its last session closes. One session outside the pool, token.anchor,
// therefore stays open.
type pool struct {
	inUse      chan struct{} // a semaphore with one entry for each session in use
	free       chan *session
	anchorOnly bool // the token allows only one session, so operations use token.anchor
}

// newPool returns an empty pool that respects the token's session limits.
func newPool(info pkcs11.TokenInfo) pool {
	size := uint(maxSessions)
	for _, limit := range []uint{info.MaxSessionCount, info.MaxRwSessionCount} {
		if limit != pkcs11.CK_EFFECTIVELY_INFINITE && limit != pkcs11.CK_UNAVAILABLE_INFORMATION {
			size = min(size, limit-1) // token.anchor takes one session
		}
	}
	anchorOnly := size == 0
	size = max(size, 1)
	return pool{inUse: make(chan struct{}, size), free: make(chan *session, size), anchorOnly: anchorOnly}
}

func (t *token) openSession() (pkcs11.SessionHandle, error) {
	return t.module.OpenSession(t.slotID, pkcs11.CKF_SERIAL_SESSION|pkcs11.CKF_RW_SESSION)
}

// These values specify for withSession and similar methods whether an operation can modify the token.
const (
	readOnly  = false
	mayModify = true
)

// withSession calls do with a session from the pool, waiting for one if necessary. op names the operation in
// errors, and modifies specifies whether do can modify the token's objects. If do fails, the session is
// discarded because its state is unknown, and the error is converted by classifyError.
func (t *token) withSession(op string, modifies bool, do func(*session) error) error {
	if t.lost.Load() {
		return errClosed
	}
	t.pool.inUse <- struct{}{}
	defer func() { <-t.pool.inUse }()
	s, err := t.acquireSession()
	if err != nil {
		return t.classifyError(op, readOnly, err) // nothing has been modified yet
	}

	if err := s.run(modifies, do); err != nil {
		t.discardSession(s, err)
		var code pkcs11.Error
		if modifies && errors.As(err, &code) { // the token may have changed, whatever the return code
			t.invalidateKeys()
		}
		return t.classifyError(op, modifies, err)
	}
	t.pool.free <- s
	return nil
}

// run calls do. For tokens that mishandle concurrent changes to their objects, it holds token.objectsMu
// during the call:
//
//   - In SoftHSM, a change excludes other changes, and searches (see readLockObjects).
//   - With traits.exclusiveChanges, a change excludes all other operations.
func (s *session) run(modifies bool, do func(*session) error) error {
	switch {
	case modifies && (s.implementation == implSoftHSM || s.traits.exclusiveChanges):
		s.objectsMu.Lock()
		defer s.objectsMu.Unlock()
	case s.traits.exclusiveChanges:
		s.objectsMu.RLock()
		defer s.objectsMu.RUnlock()
	default:
		return do(s)
	}
	s.holdsLock = true
	defer func() { s.holdsLock = false }()
	return do(s)
}

// acquireSession returns an idle session or a new one. The caller must have added an entry to pool.inUse.
func (t *token) acquireSession() (*session, error) {
	select {
	case s := <-t.pool.free:
		return s, nil
	default:
	}
	handle := t.anchor
	if !t.pool.anchorOnly {
		var err error
		if handle, err = t.openSession(); err != nil {
			return nil, err
		}
	}
	return &session{token: t, handle: handle, keys: map[hsm.Slot]keyHandle{}}, nil
}

// discardSession closes a session after an error.
//
// If the token allows only one session, closing it also ends the login. That session is therefore closed only if the
// error came from the module. t.lost is then set, which makes operations fail until the token is opened again.
func (t *token) discardSession(s *session, err error) {
	var code pkcs11.Error
	if t.pool.anchorOnly && !errors.As(err, &code) {
		return
	}
	_ = t.module.CloseSession(s.handle) // may fail if the session is gone
	if t.pool.anchorOnly {
		t.lost.Store(true)
	}
}

// closeIdleSessions empties the pool. It is needed at a logout, which invalidates the cached handles of
// private objects. No other operation may be running.
func (t *token) closeIdleSessions() {
	for {
		select {
		case s := <-t.pool.free:
			if !t.pool.anchorOnly {
				_ = t.module.CloseSession(s.handle)
			}
		default:
			return
		}
	}
}

// readLockObjects blocks changes to SoftHSM's objects until unlock is called. It does nothing for other
// tokens, or if the session already holds the lock.
func (s *session) readLockObjects() (unlock func()) {
	if s.implementation != implSoftHSM || s.holdsLock {
		return func() {}
	}
	s.objectsMu.RLock()
	s.holdsLock = true
	return func() {
		s.holdsLock = false
		s.objectsMu.RUnlock()
	}
}

// ping makes a call that reaches the token itself. The user must be logged in.
func (s *session) ping() error {
	_, err := s.module.GenerateRandom(s.handle, 1)
	return err
}

// isRejectedInput reports whether err means that a token behind a connector has rejected a call's input. Its module
// returns CKR_DEVICE_ERROR both for that and for a real fault, so the token must still respond to another call.
func (s *session) isRejectedInput(err error) bool {
	return s.traits.behindConnector && isCode(err, pkcs11.CKR_DEVICE_ERROR) && s.ping() == nil
}

// noLimit is the limit with which find returns all matching objects.
const noLimit = 0

// find returns the objects that match template. It stops once it has at least limit objects, but reads them
// in batches and so may return more.
func (s *session) find(limit int, template ...*pkcs11.Attribute) (found []pkcs11.ObjectHandle, err error) {
	const batchSize = 64
	unlock := s.readLockObjects()
	defer unlock()
	if err := s.module.FindObjectsInit(s.handle, template); err != nil {
		return nil, err
	}
	for limit == noLimit || len(found) < limit {
		batch, _, err := s.module.FindObjects(s.handle, batchSize)
		if err != nil {
			return nil, err
		}
		if len(batch) == 0 {
			break
		}
		found = append(found, batch...)
	}
	return found, s.module.FindObjectsFinal(s.handle)
}

// getAttributes returns the values of an object's attributes, in the order of types.
func (s *session) getAttributes(object pkcs11.ObjectHandle, types ...uint) ([][]byte, error) {
	template := make([]*pkcs11.Attribute, len(types))
	for i, t := range types {
		template[i] = pkcs11.NewAttribute(t, nil)
	}
	got, err := s.module.GetAttributeValue(s.handle, object, template)
	if err != nil {
		return nil, err
	}
	values := make([][]byte, len(got))
	for i, a := range got {
		values[i] = a.Value
	}
	return values, nil
}
