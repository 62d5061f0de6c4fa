package login

import (
	"cmp"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/base64"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// Sessions are not stored in the replicated state. The member that handles a login signs a statement with its node
// key, and the caller presents that signed statement as a bearer token to any member. Each member checks the statement
// against the client's current binding (fsm.Client.Login), which specifies the acceptable JWTs and the session length.
//
// Besides the act of logging in, "a login" means a client that authenticates in this way (fsm.AuthLogin). Several
// programs, called workloads, can share one login. The subjects of their JWTs distinguish them.

const (
	maxSignerAhead    = 45 * time.Minute // how far the signing member's clock may be ahead of this node's
	maxTokenSize      = 1 << 10          // in bytes
	maxCachedSessions = 10_000
)

var errInvalidSession = forbidden("the session token is not signed by a current member of this cluster: log in again")

// Session is the result of a login.
type Session struct {
	Token   string // the bearer token, which is a secret
	Client  *fsm.Client
	Subject string // the JWT's "sub" claim, for display only
	Issued  time.Time
	Expires time.Time
	// Workload distinguishes the programs that share a login, and approvals are bound to it.
	Workload fsm.Workload
}

// A statement is the signed content of a session token. node/DESIGN.md describes the format.
type statement struct {
	Cluster     dkek.ClusterID   `cbor:"1,keyasint"`
	Incarnation uint64           `cbor:"2,keyasint"`
	Signer      dkek.Fingerprint `cbor:"3,keyasint"`
	Client      dkek.Fingerprint `cbor:"4,keyasint"`
	Index       uint64           `cbor:"5,keyasint"` // the client's log index, which changes if it is re-added
	Subject     string           `cbor:"6,keyasint"`
	Ends        int64            `cbor:"7,keyasint"` // the expiry, in Unix milliseconds
	// Seconds is the client's session length at the time of the login. Shortenings is how often that length had been
	// reduced: a further reduction invalidates the session, even if the length is later restored.
	Seconds     int64  `cbor:"8,keyasint,omitempty"`
	Shortenings uint64 `cbor:"9,keyasint,omitempty"`
	// Workload identifies the program that logged in; newWorkloadID derives it from the JWT's subject. It is zero in a
	// session that was issued below command version 13: see [statement.workload].
	Workload dkek.Hash `cbor:"10,keyasint,omitzero"`
}

// lifetime converts a binding's SessionSeconds, in which 0 selects the default, to a duration.
func lifetime(seconds int64) time.Duration {
	return time.Duration(cmp.Or(seconds, fsm.DefaultSessionSeconds)) * time.Second
}

// session converts the statement to a Session, which expires no later than its client.
func (s *statement) session(token string, client *fsm.Client) Session {
	expiry := s.Ends
	if client.Ends != 0 { // 0 means that the client never expires
		expiry = min(expiry, client.Ends)
	}
	issued := time.UnixMilli(s.Ends).Add(-lifetime(s.Seconds))
	return Session{
		Token: token, Client: client, Subject: s.Subject, Issued: issued, Expires: time.UnixMilli(expiry),
		Workload: s.workload(token),
	}
}

// issueSession signs a new session for client. subject is the JWT's subject, unmodified.
func (l *Manager) issueSession(view *fsm.View, client *fsm.Client, subject string) (Session, error) {
	key := l.node.CurrentKey()
	s := &statement{
		Cluster: l.node.ClusterID(), Incarnation: view.Incarnation(), Signer: key.Fingerprint,
		Client: client.Fingerprint, Index: client.Index, Subject: displaySubject(subject),
		Seconds: client.Login.SessionSeconds, Shortenings: client.Shortenings,
		Ends:     l.node.ExpiryTime(view) + lifetime(client.Login.SessionSeconds).Milliseconds(),
		Workload: newWorkloadID(subject),
	}
	signed, err := fsm.SignStatement(key.Signer, fsm.DomainSession, s)
	if err != nil {
		return Session{}, err
	}
	return s.session(encodeSession(signed), client), nil
}

func encodeSession(s fsm.Signed) string {
	return api.SessionPrefix + base64.RawURLEncoding.EncodeToString(slices.Concat(s.Signature, s.Statement))
}

// parseSession decodes a token without verifying it. It returns a nil statement if the token is malformed.
func parseSession(token string) (*statement, fsm.Signed) {
	if len(token) > maxTokenSize {
		return nil, fsm.Signed{}
	}
	content, err := base64.RawURLEncoding.DecodeString(strings.TrimPrefix(token, api.SessionPrefix))
	if err != nil || len(content) <= ed25519.SignatureSize {
		return nil, fsm.Signed{}
	}
	var s statement
	signed := fsm.Signed{Signature: content[:ed25519.SignatureSize], Statement: content[ed25519.SignatureSize:]}
	// Accept only the canonical encoding, because variants of a single token could fill the cache.
	if encodeSession(signed) != token {
		return nil, fsm.Signed{}
	}
	if err := signed.DecodeUnverified(&s); err != nil {
		return nil, fsm.Signed{}
	}
	return &s, signed
}

// VerifySession verifies a session token against view and returns the session. Call it within
// [local.Node.DecideWithRecheck], which retries a refusal with the latest state, because a stale view may not contain
// the client or the signing member yet.
//
// The checks of the signature and of the binding's fingerprint and owner are cached. All others run on every call.
func (l *Manager) VerifySession(view *fsm.View, token string) (Session, error) {
	hash := sha256.Sum256([]byte(token))
	stmt, cached := l.sessions.get(hash)
	var signed fsm.Signed
	if !cached {
		stmt, signed = parseSession(token)
		if stmt == nil {
			return Session{}, errInvalidSession
		}
	}

	// Check that a current member of this cluster signed the statement.
	signer, isMember := view.MemberByFingerprint(stmt.Signer)
	if !isMember || stmt.Cluster != l.node.ClusterID() {
		return Session{}, errInvalidSession
	}
	if !cached && fsm.VerifyMessage(signer.Public, fsm.DomainSession, signed.Statement, signed.Signature) != nil {
		return Session{}, errInvalidSession
	}

	// Check that the session is still valid, and that the signer was entitled to issue it.
	now := time.UnixMilli(l.node.ExpiryTime(view))
	client, exists := view.Client(stmt.Client)
	switch {
	case stmt.Ends <= now.UnixMilli():
		// A newer state cannot revive an expired session. DecideWithRecheck does not recheck this error code, so
		// the caller receives a 403 even without a quorum.
		return Session{}, &api.Error{Code: api.CodeUnauthenticated,
			Message: "the session expired at " + formatTime(time.UnixMilli(stmt.Ends)) + ": log in again"}
	case stmt.Incarnation != view.Incarnation():
		return Session{}, forbidden("the cluster was restored or recovered since the login: log in again")
	case !exists || client.Auth != fsm.AuthLogin || client.Index != stmt.Index:
		return Session{}, forbidden("the session is no longer valid, because its client was removed: " +
			"ask an operator for access, then log in again")
	case !cached && originalBinding(client).Fingerprint() != stmt.Client:
		// A malicious leader's snapshot can mark any client as a login, but only a real login has the hash of its
		// original binding as its fingerprint.
		return Session{}, forbidden("invalid session: the client's fingerprint does not match its login settings, " +
			"so this node's state is corrupt or forged: use another node, and notify the operators")
	case !cached && safety.CheckLoginOwner(client.Login) != nil: // a client's issuer and claims never change
		return Session{}, errNoOwner
	case stmt.Shortenings != client.Shortenings || stmt.exceedsSessionLength(client.Login):
		return Session{}, forbidden("the session is no longer valid, because the login's session length was " +
			"shortened: log in again")
	case stmt.Ends > now.Add(lifetime(stmt.Seconds)+maxSignerAhead).UnixMilli():
		return Session{}, forbidden(
			"the session would last longer than its login allows: check that the nodes' clocks agree")
	}
	// The client has an expiry of its own.
	if err := client.CheckEnd(now.UnixMilli()); err != nil {
		return Session{}, err
	}

	if !cached {
		l.sessions.put(hash, stmt)
	}
	return stmt.session(token, client), nil
}

// originalBinding returns the binding with which client was added. FirstLogin is nil until the binding is changed.
func originalBinding(client *fsm.Client) *fsm.LoginBinding {
	return cmp.Or(client.FirstLogin, client.Login)
}

// exceedsSessionLength reports whether s claims a longer session than binding allows. A nil binding allows none.
func (s *statement) exceedsSessionLength(binding *fsm.LoginBinding) bool {
	return binding == nil || lifetime(s.Seconds) > lifetime(binding.SessionSeconds)
}

// A sessionCache holds the statements whose signatures have been verified, keyed by the hash of their token.
type sessionCache struct {
	mu       sync.RWMutex
	verified map[dkek.Hash]*statement
}

func (c *sessionCache) get(hash dkek.Hash) (*statement, bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	s, ok := c.verified[hash]
	return s, ok
}

func (c *sessionCache) put(hash dkek.Hash, s *statement) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.verified) >= maxCachedSessions {
		clear(c.verified) // most entries have expired, and the others only need to be verified again
	}
	c.verified[hash] = s
}
