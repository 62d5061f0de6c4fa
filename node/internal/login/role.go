package login

import (
	"cmp"
	"context"

	"github.com/go-jose/go-jose/v4"

	"github.com/keycustodian/keycustodian/fsm"
)

// selectClient returns the login client named ROLE or MOUNT-ROLE, or nil if neither exists. If both exist, it prefers
// ROLE whenever that client accepts the JWT, so that adding MOUNT-ROLE does not redirect a working login. The caller
// must still verify the JWT and check its claims.
func (l *Manager) selectClient(
	ctx context.Context, view *fsm.View, mount, role string, signed *jose.JSONWebSignature,
) *fsm.Client {
	plain, mounted := clientOfRole(view, role), clientOfRole(view, mount+"-"+role)
	if plain == nil || mounted == nil {
		return cmp.Or(plain, mounted)
	}

	// Check the claims first, so that a JWT from another issuer does not wait for a fetch of this issuer's keys.
	_, err := checkClaims(plain.Login, signed.UnsafePayloadWithoutVerification(), l.node.Now())
	if err != nil || plain.Expired(view.Now(l.node.Now())) {
		return mounted
	}
	if _, err := l.verify(ctx, plain.Login, signed); err == errUnverified {
		return mounted
	}
	return plain
}
