package vault

import (
	"context"
	"errors"
	"math"
	"net/http"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// What a node says about a token. Clients set their timers by these answers.

// token describes an identity whose token is text. One that ends is renewable, like a token of Vault's at its maximum
// TTL. Otherwise some clients would never log in again, and others without a pause. NoKeys only shows the policy
// default in place of root.
func (id Identity) token(text string) token {
	t := token{
		Accessor: hashOf("accessor " + text)[:24], Path: "auth/token/create", Name: id.Client, Meta: id.metadata(),
		Orphan: true, NoKeys: true, CanRenew: !id.Ends.IsZero(), CreatedAt: id.Issued.UTC(), EndsAt: id.Ends.UTC(),
	}
	if t.CanRenew && !id.Issued.IsZero() {
		t.TTL = min(wholeSeconds(id.Ends.Sub(id.Issued)), math.MaxInt32)
	}
	if strings.HasPrefix(text, api.SessionPrefix) {
		t.Path = "auth/jwt/login" // a session does not record its mount
	}
	return t
}

// metadata has the fields of the methods jwt, approle and kubernetes together.
func (id Identity) metadata() map[string]string {
	meta := map[string]string{"role": id.Client, "role_name": id.Client}
	if id.Subject != "" {
		meta["subject"] = id.Subject
	}
	if account, ok := strings.CutPrefix(id.Subject, "system:serviceaccount:"); ok {
		meta["service_account_namespace"], meta["service_account_name"], _ = strings.Cut(account, ":")
		meta["service_account_uid"], meta["service_account_secret_name"] = "", ""
	}
	return meta
}

// maxSessionLease is the longest lease that a login or a renewal shows for a session. Renewal loops keep a session that
// has ended early, as after the removal of its node, until its lease is over. So this bounds their outage.
const maxSessionLease = 15 * time.Minute

// lease answers a login or a renewal with the time that is left, and extends nothing. A token without an end gets
// longestTTL each time, because renewal loops take a lease of 0 for one that is over.
func (id Identity) lease(text string) *response {
	if id.Ends.IsZero() {
		id.Ends = time.Now().Add(longestTTL)
	}
	if strings.HasPrefix(text, api.SessionPrefix) && time.Until(id.Ends) > maxSessionLease {
		id.Ends = time.Now().Add(maxSessionLease)
	}
	return &response{auth: id.token(text).auth(text)}
}

func lookupIdentity(s *server, _ context.Context, q *request) (*response, error) {
	return &response{data: s.identity.token(q.caller.presented).describe(q.caller.presented)}, nil
}

func renewIdentity(s *server, _ context.Context, q *request) (*response, error) {
	return s.identity.lease(q.caller.presented), nil
}

// tokenRefusal translates an error of [Host.Authenticate]. Vault's agent and proxy log in again at once only if a 403
// has the words "invalid token".
func tokenRefusal(err error) *refusal {
	r := translate(err)
	if apiErr, ok := errors.AsType[*api.Error](err); ok && r.status == http.StatusForbidden {
		r.text = "permission denied: invalid token: " + messageWithHint(apiErr)
	}
	return r.withReason(reasonToken)
}

// renewalDelay is how long the refusal of a renewal takes.
const renewalDelay = time.Second

// delayRefusedRenewal slows down OpenBao's client, which repeats a failed renewal without a pause until its lease is
// nearly over.
func (q *request) delayRefusedRenewal() {
	if q.path() != "auth/token/renew-self" {
		return
	}
	select {
	case <-time.After(renewalDelay):
	case <-q.http.Context().Done():
	}
}
