package login

import (
	"cmp"
	"context"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/keycustodian/keycustodian/fsm"
)

// selectClient returns the login client that a request refers to, or nil if there is none. The caller must still
// verify the JWT and check its claims.
//
// As in Vault, a request has an auth mount in its path and a role in its body. The client may be named ROLE or, so
// that two mounts can have a role of the same name, MOUNT-ROLE. If both clients exist, selectClient prefers ROLE
// whenever that client accepts the JWT, so that adding MOUNT-ROLE does not redirect a working login.
func (l *Manager) selectClient(
	ctx context.Context, view *fsm.View, mount, role string, signed *jose.JSONWebSignature,
) *fsm.Client {
	unprefixed, prefixed := clientOfRole(view, role), clientOfRole(view, mount+"-"+role)
	if unprefixed == nil || prefixed == nil {
		return cmp.Or(unprefixed, prefixed)
	}

	// Check the claims first, so that a JWT from another issuer does not wait for a fetch of this issuer's keys.
	now := l.node.ExpiryTime(view)
	_, err := checkClaims(unprefixed.Login, signed.UnsafePayloadWithoutVerification(), time.UnixMilli(now))
	if err != nil || unprefixed.Expired(now) {
		return prefixed
	}
	// Any other error means that ctx is done, which is no evidence against the signature.
	if _, err := l.verifySignature(ctx, unprefixed.Login, signed); err == errUnverified {
		return prefixed
	}
	return unprefixed
}
