//go:build pkcs11

package pkcs11

import (
	"errors"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// session is one of the token's sessions, used by one operation at a time. The handles that it
// has found are valid until it is closed.
type session struct {
	*token
	handle    pkcs11.SessionHandle
	keys      map[hsm.Slot]keyHandle
	wrapping  wrapping
	inTrial   bool // its new keys are session objects, and are public unless the user is logged in
	holdsLock bool // it has locked the token's objects, see token.objects
}

// keyHandle is a session's handle on a key. It is valid for this key only: a module may reuse the
// handle of a deleted key.
type keyHandle struct {
	key    *key
	handle pkcs11.ObjectHandle
}

// pool has the sessions that no operation uses.
type pool struct {
	inUse      chan struct{} // one entry for each session in use
	free       chan *session
	anchorOnly bool // the token allows only one session: operations use the anchor
}

func newPool(info pkcs11.TokenInfo) pool {
	size := uint(maxSessions)
	for _, limit := range []uint{info.MaxSessionCount, info.MaxRwSessionCount} {
		if limit != pkcs11.CK_EFFECTIVELY_INFINITE && limit != pkcs11.CK_UNAVAILABLE_INFORMATION {
			size = min(size, limit-1) // without the anchor
		}
	}
	anchorOnly := size == 0
	size = max(size, 1)
	return pool{inUse: make(chan struct{}, size), free: make(chan *session, size), anchorOnly: anchorOnly}
}

func (t *token) openSession() (pkcs11.SessionHandle, error) {
	return t.module.OpenSession(t.slot, pkcs11.CKF_SERIAL_SESSION|pkcs11.CKF_RW_SESSION)
}

// withSession calls do with a session. After an error the session is closed, because its state is
// unknown.
func (t *token) withSession(op string, changes bool, do func(*session) error) error {
	if t.lost.Load() {
		return errClosed
	}
	t.pool.inUse <- struct{}{}
	defer func() { <-t.pool.inUse }()
	s, err := t.acquireSession()
	if err != nil {
		return t.classifyError(op, false, err)
	}
	if err := s.run(changes, do); err != nil {
		t.discardSession(s, err)
		var code pkcs11.Error
		if changes && errors.As(err, &code) { // the token may have changed, whatever the code: list it again
			t.invalidateKeys()
		}
		return t.classifyError(op, changes, err)
	}
	t.pool.free <- s
	return nil
}

// run calls do. If the token is SoftHSM, a call that changes objects locks them. With
// traits.exclusiveChanges it also waits for all other calls.
func (s *session) run(changes bool, do func(*session) error) error {
	switch {
	case changes && (s.implementation == implSoftHSM || s.traits.exclusiveChanges):
		s.objects.Lock()
		defer s.objects.Unlock()
	case s.traits.exclusiveChanges:
		s.objects.RLock()
		defer s.objects.RUnlock()
	default:
		return do(s)
	}
	s.holdsLock = true
	defer func() { s.holdsLock = false }()
	return do(s)
}

func (t *token) acquireSession() (*session, error) {
	select {
	case s := <-t.pool.free:
		return s, nil
	default:
	}
	handle, err := t.anchor, error(nil)
	if !t.pool.anchorOnly {
		handle, err = t.openSession()
	}
	if err != nil {
		return nil, err
	}
	return &session{token: t, handle: handle, keys: map[hsm.Slot]keyHandle{}}, nil
}

// discardSession closes a session after an error. If it is the only one, the login ends with it, so it
// stays open unless the module reported the error.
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

// closeIdleSessions closes the free sessions, since a logout invalidates their handles on private
// objects. No other operation runs meanwhile.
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

// readLockObjects prevents changes of SoftHSM's objects until end is called.
func (s *session) readLockObjects() (unlock func()) {
	if s.implementation != implSoftHSM || s.holdsLock {
		return func() {}
	}
	s.objects.RLock()
	s.holdsLock = true
	return func() {
		s.holdsLock = false
		s.objects.RUnlock()
	}
}

// find returns up to most objects that have these attributes; 0 is all.
func (s *session) find(limit int, template ...*pkcs11.Attribute) (found []pkcs11.ObjectHandle, err error) {
	defer s.readLockObjects()()
	if err := s.module.FindObjectsInit(s.handle, template); err != nil {
		return nil, err
	}
	for limit == 0 || len(found) < limit {
		batch, _, err := s.module.FindObjects(s.handle, 64)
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

// getAttributes reads attributes of an object.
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
