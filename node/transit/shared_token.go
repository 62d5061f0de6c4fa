package transit

import (
	"context"
	"errors"
	"math"
	"net/http"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// This file implements a node's responses about tokens, which clients use to schedule renewals and logins. A token is
// either a client's own token or a session, which a JWT login creates.

// accessorLen is the number of hexadecimal digits in an accessor, which is Vault's non-secret identifier of a token.
const accessorLen = 24

// token builds the record from which responses describe the identity's token. The record is not stored, and plays no
// part in authorisation.
//
// An expiring token is reported as renewable, although a renewal never extends it. To clients it then looks like a
// Vault token that has reached its maximum TTL. They handle a non-renewable token badly: some never log in again, and
// others do so in a tight loop.
func (id Identity) token(tokenValue string) token {
	t := token{
		Accessor: hashOf("accessor " + tokenValue)[:accessorLen],
		Path:     "auth/token/create", Name: id.Client, Meta: id.metadata(), Orphan: true,
		NoKeys:   true, // reports the policy "default" instead of "root"
		CanRenew: !id.Ends.IsZero(), CreatedAt: id.Issued.UTC(), EndsAt: id.Ends.UTC(),
	}
	if t.CanRenew && !id.Issued.IsZero() {
		t.TTL = min(wholeSeconds(id.Ends.Sub(id.Issued)), math.MaxInt32) // some clients parse only 32 bits
	}
	if strings.HasPrefix(tokenValue, api.SessionPrefix) {
		t.Path = "auth/jwt/login" // the default path, since a session does not record where the client logged in
	}
	return t
}

// metadata returns the token's metadata, combining the fields of the auth methods jwt, approle and kubernetes.
func (id Identity) metadata() map[string]string {
	meta := map[string]string{"role": id.Client, "role_name": id.Client}
	if id.Subject != "" {
		meta["subject"] = id.Subject
	}
	// The subject of a Kubernetes JWT is system:serviceaccount:NAMESPACE:NAME.
	if account, ok := strings.CutPrefix(id.Subject, "system:serviceaccount:"); ok {
		meta["service_account_namespace"], meta["service_account_name"], _ = strings.Cut(account, ":")
		meta["service_account_uid"], meta["service_account_secret_name"] = "", ""
	}
	return meta
}

// maxSessionLease caps the lease that a login or renewal reports for a session. A session can become invalid early, for
// example when its node is removed. Clients continue to use it until the lease expires, so the cap bounds their outage.
const maxSessionLease = 15 * time.Minute

// leaseResponse returns the response to a login or renewal. Its lease is the remaining lifetime, which is not extended.
// A token that never expires is reported with longestTTL, because clients treat a lease of 0 as expired.
func (id Identity) leaseResponse(tokenValue string) *response {
	if id.Ends.IsZero() {
		id.Ends = time.Now().Add(longestTTL)
	}
	if strings.HasPrefix(tokenValue, api.SessionPrefix) && time.Until(id.Ends) > maxSessionLease {
		id.Ends = time.Now().Add(maxSessionLease)
	}
	return &response{auth: id.token(tokenValue).auth(tokenValue)}
}

// lookupIdentity handles auth/token/lookup-self.
func lookupIdentity(s *server, _ context.Context, q *request) (*response, error) {
	return &response{data: s.identity.token(q.caller.presented).describe(q.caller.presented)}, nil
}

// renewIdentity handles auth/token/renew-self. A node never extends a token's lifetime.
func renewIdentity(s *server, _ context.Context, q *request) (*response, error) {
	return s.identity.leaseResponse(q.caller.presented), nil
}

// renewIdentityByToken handles auth/token/renew, which must name the caller's own token. It refuses any other token
// without looking it up.
func renewIdentityByToken(s *server, ctx context.Context, q *request) (*response, error) {
	switch q.fields.text("token") {
	case "":
		return nil, errMissingToken
	case q.caller.presented:
		return renewIdentity(s, ctx, q)
	}
	return nil, refuse(http.StatusForbidden,
		"permission denied: a token can renew only itself: send the same token as X-Vault-Token")
}

// tokenRefusal translates an error from [Host.Authenticate]. Vault's agent and proxy log in again immediately only if
// a 403 response contains the words "invalid token".
func tokenRefusal(err error) *refusal {
	r := translate(err)
	if apiErr, ok := errors.AsType[*api.Error](err); ok && r.status == http.StatusForbidden {
		r.text = "permission denied: invalid token: " + messageWithHint(apiErr)
	}
	return r.withReason(reasonToken)
}

// renewalDelay is how long the handler waits before it refuses a renewal.
const renewalDelay = time.Second

// delayRefusedRenewal waits for renewalDelay if the request is a renewal. This throttles OpenBao's client, which
// retries a failed renewal in a tight loop until its lease has nearly expired.
func (q *request) delayRefusedRenewal() {
	if path := q.path(); path != "auth/token/renew-self" && path != "auth/token/renew" {
		return
	}
	select {
	case <-time.After(renewalDelay):
	case <-q.http.Context().Done():
	}
}
