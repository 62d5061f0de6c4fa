package login

import (
	"cmp"
	"context"

	"github.com/go-jose/go-jose/v4"

	"github.com/keycustodian/keycustodian/fsm"
)

// selectClient returns the client ROLE or MOUNT-ROLE, or nil. If both exist, ROLE keeps every JWT that it accepts, so that
// adding MOUNT-ROLE moves no working login. The caller still has to check the JWT.
func (l *Manager) selectClient(
	ctx context.Context, view *fsm.View, mount, role string, signed *jose.JSONWebSignature,
) *fsm.Client {
	plain, mounted := clientOfRole(view, role), clientOfRole(view, mount+"-"+role)
	if plain == nil || mounted == nil {
		return cmp.Or(plain, mounted)
	}
	// The claims come first, so that the JWT of another issuer does not wait for a fetch of this issuer's keys.
	_, err := checkClaims(plain.Login, signed.UnsafePayloadWithoutVerification(), l.node.Now())
	if err != nil || plain.Expired(view.Now(l.node.Now())) {
		return mounted
	}
	if _, err := l.verify(ctx, plain.Login, signed); err == errUnverified {
		return mounted
	}
	return plain
}
