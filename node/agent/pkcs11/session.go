package pkcs11

import (
	"context"
	"hash"
	"sync"
	"sync/atomic"
	"time"
)

const (
	maxSessions      = 4096    // open sessions per application
	maxSecrets       = 1024    // derived secrets per application
	secretHandleBase = 1 << 40 // separates the handles of derived secrets from those of the token's objects
)

// application is the state of one connected program, which PKCS #11 calls an application: its sessions, and the
// objects that only it can see. The cluster's keys and certificates are in Server.token, which all programs share.
type application struct {
	*Server
	clientVersion byte // the newest protocol version that the client supports
	connectedAt   time.Time

	lastReportedValue atomic.Uint64 // the CKR_ value of the last call that was passed to Config.Report

	mu           sync.Mutex // guards the fields below
	loggedIn     bool
	sessions     map[uint64]*session
	secrets      map[uint64]derivedSecret
	foundByLabel map[uint64][]byte // for each handle, the label by which a search found it; see recordSearch
	lastHandle   uint64            // the counter for the handles of sessions and secrets

	// A label can refer to different versions of a key over time, so a program may read the certificate of one version
	// and then find the private key of another. checkPair uses these fields to refuse to sign with such a key.
	pairCheckExempt  map[uint64]bool       // handles that were selected by version, or have passed the check
	certificatesRead map[pairLabel]*object // the certificate that the program has read under each label

	// removals holds the certificate chains that the program has recently destroyed. If its next change fails,
	// withRollback restores them, so that a failed renewal does not leave a key without a certificate.
	removals []*removedChain
}

// derivedSecret is a result of C_DeriveKey. It exists until it is destroyed or its session is closed.
type derivedSecret struct {
	*object
	session uint64
}

// session is a PKCS #11 session. It has at most one active operation of each kind, and mu serialises the
// calls that belong to those operations.
type session struct {
	handle uint64
	flags  uint64

	mu         sync.Mutex
	searching  bool
	found      []uint64 // the search results that have not been returned yet
	signing    *signing
	verifying  *signing
	decrypting *decryption
	digesting  hash.Hash
}

func (a *application) addSession(flags uint64) (*session, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.sessions) >= maxSessions {
		return nil, refuse(ckrSessionCount, "the application has reached the limit of %d open sessions: "+
			"it must close those that it no longer needs",
			len(a.sessions))
	}
	a.lastHandle++
	s := &session{handle: a.lastHandle, flags: flags}
	a.sessions[s.handle] = s
	return s, nil
}

// removeSession closes a session and discards its derived secrets. Closing the last session logs the application out.
func (a *application) removeSession(handle uint64) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.sessions[handle] == nil {
		return ckrSessionHandleInvalid
	}
	delete(a.sessions, handle)
	for secret, d := range a.secrets {
		if d.session == handle {
			delete(a.secrets, secret)
		}
	}
	if len(a.sessions) == 0 {
		a.loggedIn = false
	}
	return nil
}

func (a *application) removeAllSessions() {
	a.mu.Lock()
	defer a.mu.Unlock()
	clear(a.sessions)
	clear(a.secrets)
	a.loggedIn = false
}

func (a *application) session(handle uint64) (*session, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if s := a.sessions[handle]; s != nil {
		return s, nil
	}
	return nil, ckrSessionHandleInvalid
}

// sessionState returns a session's state for C_GetSessionInfo.
func (a *application) sessionState(s *session) uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	write := s.flags&ckfRWSession != 0
	switch {
	case write && a.loggedIn:
		return cksRWUserFunctions
	case write:
		return cksRWPublicSession
	case a.loggedIn:
		return cksROUserFunctions
	}
	return cksROPublicSession
}

func (a *application) setLogin(loggedIn bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.loggedIn = loggedIn
}

// addSecret stores a derived secret and returns its handle. It fails if owner was closed during the derivation.
func (a *application) addSecret(secret *object, owner *session) (uint64, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.secrets) >= maxSecrets {
		return 0, refuse(ckrSessionCount,
			"the application has reached the limit of %d derived secrets: "+
				"it must destroy those that it no longer needs", len(a.secrets))
	}
	if a.sessions[owner.handle] != owner {
		return 0, ckrSessionHandleInvalid
	}
	a.lastHandle++
	a.secrets[secretHandleBase+a.lastHandle] = derivedSecret{secret, owner.handle}
	return secretHandleBase + a.lastHandle, nil
}

// object returns the derived secret or token object with the given handle. If the application last found the
// object by a label, the result has that label: several labels can match one object, and programs compare a
// result with what they searched for.
func (a *application) object(handle uint64) (*object, error) {
	a.mu.Lock()
	secret, ok := a.secrets[handle]
	label, byLabel := a.foundByLabel[handle]
	a.mu.Unlock()
	if ok {
		return secret.object, nil
	}
	switch o := a.token.object(handle); {
	case o == nil:
		return nil, ckrObjectHandleInvalid
	case byLabel:
		return o.withLabel(label), nil
	default:
		return o, nil
	}
}

func (a *application) removeSecret(handle uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.secrets, handle)
}

// find returns the handles of the token's objects and the application's derived secrets that match wanted.
func (a *application) find(ctx context.Context, wanted template) ([]uint64, error) {
	found, err := a.token.find(ctx, wanted, a.connectedAt)
	if err != nil {
		return nil, err
	}
	a.recordSearch(found, wanted)
	found = a.appendMatchingSecrets(found, wanted)
	if len(found) == 0 {
		// The search may have used a stale list from one node. Before a key that is sought by label is reported
		// as missing, a quorum of the cluster must confirm that it does not exist.
		return nil, a.token.confirmMissing(ctx, wanted)
	}
	return found, nil
}

// appendMatchingSecrets appends the handles of the derived secrets that match wanted to found.
func (a *application) appendMatchingSecrets(found []uint64, wanted template) []uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	for handle, secret := range a.secrets {
		if secret.matches(wanted) {
			found = append(found, handle)
		}
	}
	return found
}
