// Package login exchanges a JWT for a session, and checks sessions. A session is a statement that one member signs
// with its node key and that all members accept, so a login writes nothing to the replicated log.
//
// Guaranteed: a session stands only for a client of the kind login. A caller without a JWT that the role's issuer
// has signed gets the same refusal, whatever is wrong. No refusal has a value of a binding, and no error, log line
// or record has a JWT or a session. Not guaranteed: that a member signs only after a login, that a JWT is used
// once, or that the duration of a refusal hides whether a role exists.
//
// JWTs and sessions expire by the node's clock alone. The log's time stands still while it is ahead of the clocks,
// so it would prolong sessions or refuse all JWTs.
package login

import (
	"cmp"
	"context"
	"maps"
	"runtime"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/throttle"
)

// A role may log in loginBurst times at once at a node, and then once in each loginInterval.
const (
	loginBurst    = 500
	loginInterval = 20 * time.Millisecond
)

// errUnverified is the refusal for all who have not shown a signature of the role's issuer.
var errUnverified = forbidden("the role is unknown, or this node has no key of its issuer that verifies the JWT: " +
	"an operator can check with nodectl client list and nodectl cluster diagnose")

func forbidden(reason string) error { return &api.Error{Code: api.CodeForbidden, Message: reason} }

// Manager is a node's part in logins. Its methods may be called concurrently.
type Manager struct {
	node        *local.Node
	jwks        JWKS
	verifySlots chan struct{} // bounds the processors that verify JWTs
	sessions    sessionCache
	successLog  throttle.Log
	refusals    refusalLog

	mu           sync.Mutex
	sets         map[keySource]*keySet
	bucketFullAt map[dkek.Fingerprint]time.Time // when a role has its whole burst again
}

// New makes the part. It reads no file and starts nothing.
func New(node *local.Node, jwks JWKS) *Manager {
	return &Manager{
		node: node, jwks: jwks, verifySlots: make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)),
		sessions: sessionCache{verified: map[dkek.Hash]*statement{}}, successLog: throttle.Log{Interval: time.Minute},
		refusals: refusalLog{newest: map[refusalKey]refusal{}},
		sets:     map[keySource]*keySet{}, bucketFullAt: map[dkek.Fingerprint]time.Time{},
	}
}

// Login returns a session if the JWT meets the binding of the client that role names. It confirms a refusal with the
// newest state. source is the caller's address, for the record.
func (l *Manager) Login(ctx context.Context, view *fsm.View, mount, role, token, source string) (Session, error) {
	signed, err := parseJWT(token)
	if err != nil {
		plain, mounted := clientOfRole(view, role), clientOfRole(view, mount+"-"+role)
		l.recordRefusal(attempt{role, "", source}, cmp.Or(mounted, plain), Session{}, err)
		return Session{}, err
	}
	var s Session // has a client only if its issuer has signed the JWT
	var client *fsm.Client
	var fullSubject string
	err = l.node.DecideWithRecheck(ctx, view, func(current *fsm.View) error {
		view, s = current, Session{}
		client = l.selectClient(ctx, view, mount, role, signed)
		if client == nil {
			return errUnverified
		}
		payload, err := l.verify(ctx, client.Login, signed)
		if err != nil {
			return err
		}
		fullSubject, err = checkClaims(client.Login, payload, l.node.Now())
		s.Client, s.Subject = client, displaySubject(fullSubject)
		if err != nil {
			return err
		}
		return client.CheckEnd(view.Now(l.node.Now()))
	})
	sent := attempt{role, signed.Signatures[0].Header.KeyID, source}
	if local.IsStateRefusal(err) {
		l.recordRefusal(sent, client, s, err)
	}
	if s.Client == nil || err != nil && !local.IsStateRefusal(err) {
		return Session{}, err
	}
	if auditErr := l.node.AuditErr(); auditErr != nil {
		return Session{}, auditErr
	}
	var outcome api.Code
	if err != nil {
		outcome = api.CodeForbidden
	} else if !l.takeRateToken(s.Client.Fingerprint) {
		outcome = api.CodeLimited
		err = &api.Error{Code: outcome, RetryAfterSeconds: 1,
			Message: "this role logs in too often: use each session until it ends"}
		l.recordRefusal(sent, client, s, err)
	}
	recordErr := l.auditLogin(ctx, s, source, outcome, err) // refusals are recorded too
	if err := cmp.Or(err, recordErr); err != nil {
		return Session{}, err
	}
	return l.issue(view, s.Client, fullSubject)
}

func clientOfRole(view *fsm.View, role string) *fsm.Client {
	for client := range view.Clients() {
		if client.Name == role && client.Auth == fsm.AuthLogin {
			return client
		}
	}
	return nil
}

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// takeRateToken counts a login. Only correct ones get here, so wrong ones cannot use up a role's rate.
func (l *Manager) takeRateToken(role dkek.Fingerprint) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(l.bucketFullAt, func(_ dkek.Fingerprint, at time.Time) bool { return at.Before(now) })
	used := max(l.bucketFullAt[role].Sub(now), 0) + loginInterval
	if used > loginBurst*loginInterval {
		return false
	}
	l.bucketFullAt[role] = now.Add(used)
	return true
}

// auditLogin writes a login with a verified signature to the sinks, which only count repeated refusals. It logs a success.
func (l *Manager) auditLogin(ctx context.Context, s Session, source string, outcome api.Code, refusal error) error {
	op := local.AuditedOperation{IsLogin: true, Outcome: outcome,
		Caller: local.Caller{Kind: local.CallerClient, Fingerprint: s.Client.Fingerprint, Name: s.Client.Name}}
	if refusal != nil {
		op.Reason = api.Plain(refusal.Error())
	}
	if l.node.IsAuditing() {
		origin := &local.Origin{Auth: string(fsm.AuthLogin), Source: source, Subject: s.Subject}
		if err := l.node.RecordOperations(local.WithOrigin(ctx, origin), op); err != nil {
			return err
		}
	}
	if refusal != nil {
		return nil
	}
	if due, omitted := l.successLog.Allow(s.Client.Name); due {
		l.node.Logger().Info("login", "role", s.Client.Name, "subject", s.Subject, "source", source, "omitted", omitted)
	}
	return nil
}
