// Package login exchanges a JWT (JSON Web Token) for a session, and verifies sessions. A session is a statement that
// one member signs with its node key and that all members accept, so a login writes nothing to the replicated log.
//
// A role, as in Vault, is what a caller logs in as: a client whose authentication is [fsm.AuthLogin]. The role's
// binding specifies the issuer, its keys, and the claims that a JWT must have. Start with [Manager.Login] and
// [Manager.VerifySession].
//
// The package guarantees the following:
//
//   - A session can authenticate only a login client, never a client that has a key or a token.
//   - A well-formed JWT that the role's issuer has not signed receives the same refusal, whatever else is wrong.
//   - No refusal reveals a value that a binding requires.
//   - No error, log line or audit record contains a JWT or a session token.
//
// It does not prevent a malicious member from signing a session without a login, or a JWT from being used more than
// once. The timing of a refusal may reveal whether a role exists.
//
// JWTs and sessions expire by the node's clock, not by log time. Log time stands still while it is ahead of the
// clocks, so using it would prolong sessions or reject every JWT.
package login

import (
	"cmp"
	"context"
	"maps"
	"runtime"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/throttle"
)

// Each node limits the logins of each role with a token bucket, which holds loginBurst tokens and gains one every
// loginInterval.
const (
	loginBurst    = 500
	loginInterval = 20 * time.Millisecond
)

// errUnverified is the refusal for both an unknown role and an invalid signature, so that it does not reveal which
// roles exist.
var errUnverified = forbidden("the role is unknown, or this node cannot verify the JWT's signature with the issuer's " +
	"keys: " + hints.For(cause.LoginUnverified))

// errNoOwner is the refusal for a stored login that [safety.CheckLoginOwner] rejects, and for its sessions.
var errNoOwner = forbidden("the role admits nobody, because none of its claims identifies an owner: " +
	"an operator must remove the client, and add it again with such a claim")

func forbidden(reason string) error { return &api.Error{Code: api.CodeForbidden, Message: reason} }

// A Manager handles the logins and sessions of one node. It is safe for concurrent use.
type Manager struct {
	node        *local.Node
	jwks        JWKS
	verifySlots chan struct{} // a semaphore that limits concurrent verifications of JWTs
	sessions    sessionCache
	successLog  throttle.Log
	refusals    refusalLog

	mu           sync.Mutex                     // guards the following fields
	sets         map[keySource]*keySet          // the issuers' public keys
	bucketFullAt map[dkek.Fingerprint]time.Time // when each role's token bucket will be full again
}

// New returns a Manager. It reads no files and starts no goroutines; see [Manager.Start].
func New(node *local.Node, jwks JWKS) *Manager {
	return &Manager{
		node: node, jwks: jwks, verifySlots: make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)),
		sessions: sessionCache{verified: map[dkek.Hash]*statement{}}, successLog: throttle.Log{Interval: time.Minute},
		refusals: refusalLog{groups: map[refusalKey]refusal{}},
		sets:     map[keySource]*keySet{}, bucketFullAt: map[dkek.Fingerprint]time.Time{},
	}
}

// An attempt describes one call of [Manager.Login], for the log, the status and the audit record.
type attempt struct {
	role   string // as sent by the caller; untrusted
	keyID  string // the "kid" in the JWT's header; untrusted
	source string // the caller's address

	client   *fsm.Client // nil if the role is unknown
	verified bool        // whether the client's issuer signed the JWT
	subject  string      // the JWT's "sub" claim, unmodified; empty unless verified
}

// Login returns a new session if token is a JWT that satisfies the binding of the client named ROLE or MOUNT-ROLE.
// mount is the name of the Vault auth mount in the request's path. source is the caller's address, for the log and
// the audit record. A refusal that a stale view could have caused is rechecked against the latest state.
func (l *Manager) Login(ctx context.Context, view *fsm.View, mount, role, token, source string) (Session, error) {
	signed, err := parseJWT(token)
	if err != nil {
		unprefixed, prefixed := clientOfRole(view, role), clientOfRole(view, mount+"-"+role)
		l.recordRefusal(attempt{role: role, source: source, client: cmp.Or(prefixed, unprefixed)}, err)
		return Session{}, err
	}

	// After a refusal, the callback may run again with a newer view. The last run determines login and view.
	var login attempt
	err = l.node.DecideWithRecheck(ctx, view, func(current *fsm.View) error {
		view = current
		login = attempt{role: role, keyID: signed.Signatures[0].Header.KeyID, source: source}
		login.client = l.selectClient(ctx, view, mount, role, signed)
		return l.authenticate(ctx, view, &login, signed)
	})
	if local.IsStateRefusal(err) { // a definite refusal
		l.recordRefusal(login, err)
		return Session{}, l.auditRefusal(ctx, login, err)
	}
	if err != nil { // no decision was reached, for example because there is no quorum
		return Session{}, err
	}

	if err := l.rateLimitAndAudit(ctx, login); err != nil {
		return Session{}, err
	}
	return l.issueSession(view, login.client, login.subject)
}

// authenticate checks that a JWT satisfies the binding of login.client, and that the client has not expired. If the
// signature is valid, it sets login.verified and login.subject, even if a later check fails.
func (l *Manager) authenticate(
	ctx context.Context, view *fsm.View, login *attempt, signed *jose.JSONWebSignature,
) error {
	client := login.client
	if client == nil {
		return errUnverified
	}
	payload, err := l.verifySignature(ctx, client.Login, signed)
	if err != nil {
		return err
	}
	login.verified = true
	login.subject, err = checkClaims(client.Login, payload, time.UnixMilli(l.node.ExpiryTime(view)))
	if err != nil {
		return err
	}
	// CheckEnd checks the expiry of the client itself, not that of the JWT.
	return client.CheckEnd(l.node.ExpiryTime(view))
}

// auditRefusal audits a refused login, but only if its JWT has a valid signature. It returns the error for the
// caller: refusal, or the error of a required audit sink that is already failing or missing.
func (l *Manager) auditRefusal(ctx context.Context, login attempt, refusal error) error {
	if !login.verified {
		return refusal
	}
	if err := l.node.AuditErr(); err != nil {
		return err
	}
	_ = l.auditLogin(ctx, login, api.CodeForbidden, refusal) // the refusal takes precedence
	return refusal
}

// rateLimitAndAudit applies the role's rate limit to an authenticated login, and audits the outcome. It returns nil
// if a session may be issued.
func (l *Manager) rateLimitAndAudit(ctx context.Context, login attempt) error {
	if err := l.node.AuditErr(); err != nil { // a required audit sink is failing or missing
		return err
	}
	withinLimit := l.takeRateToken(login.client.Fingerprint)
	if !withinLimit {
		refusal := &api.Error{Code: api.CodeLimited, RetryAfterSeconds: 1,
			Message: "too many logins for this role: reuse each session until it expires"}
		l.recordRefusal(login, refusal)
		_ = l.auditLogin(ctx, login, refusal.Code, refusal) // the refusal takes precedence
		return refusal
	}
	var success api.Code // a success has no error code
	return l.auditLogin(ctx, login, success, nil)
}

// clientOfRole returns the login client with the given name, or nil.
func clientOfRole(view *fsm.View, role string) *fsm.Client {
	for client := range view.Clients() {
		if client.Name == role && client.Auth == fsm.AuthLogin {
			return client
		}
	}
	return nil
}

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// takeRateToken consumes a token from the role's bucket, and reports whether one was available. It is called only
// for valid logins, so that invalid ones cannot exhaust the bucket.
//
// A bucket is stored as the time at which it will be full again, and each consumed token postpones that time by
// loginInterval. A full bucket needs no entry.
func (l *Manager) takeRateToken(role dkek.Fingerprint) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(l.bucketFullAt, func(_ dkek.Fingerprint, at time.Time) bool { return at.Before(now) })
	timeUntilFull := max(l.bucketFullAt[role].Sub(now), 0) + loginInterval
	if timeUntilFull > loginBurst*loginInterval {
		return false
	}
	l.bucketFullAt[role] = now.Add(timeUntilFull)
	return true
}

// auditLogin sends a login attempt with a verified signature to the audit sinks, where repeated refusals are only
// counted. It also logs a successful login, at most once a minute for each role.
func (l *Manager) auditLogin(ctx context.Context, login attempt, outcome api.Code, refusal error) error {
	client, subject := login.client, displaySubject(login.subject)
	op := local.AuditedOperation{IsLogin: true, Outcome: outcome,
		Caller: local.Caller{Kind: local.CallerClient, Fingerprint: client.Fingerprint, Name: client.Name}}
	if refusal != nil {
		op.Reason = api.Plain(refusal.Error())
	}
	if l.node.IsAuditing() {
		origin := &local.Origin{Auth: string(fsm.AuthLogin), Source: login.source, Subject: subject}
		if err := l.node.RecordOperations(local.WithOrigin(ctx, origin), op); err != nil {
			return err
		}
	}
	if refusal != nil {
		return nil
	}
	if due, omitted := l.successLog.Allow(client.Name); due {
		l.node.Logger().Info("login", "role", client.Name, "subject", subject, "source", login.source,
			"omitted", omitted)
	}
	return nil
}
