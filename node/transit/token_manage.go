package transit

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strings"
	"time"
)

// This file looks up, renews and revokes an agent's tokens. Each operation has variants that act on the caller's own
// token, on a token given by value, or on a token given by its accessor (a non-secret identifier).
//
// The tokens form a tree, in which each token is a child of its creator. The root is the agent's owner: whoever
// presents the permanent token ([Config.Token]) or connects through the Unix socket, which requires no token. The
// server for the socket has an empty permanentToken.

// target identifies the token that a request acts on.
type target struct {
	hash  string // empty for the agent's owner, who has no stored token
	value string // the token's secret value, if the request contains it
}

func (t target) isOwner() bool { return t.hash == "" }

// A selector returns the target of a request. The target may be an unknown or expired token.
type selector func(s *server, q *request, all tokens) (target, error)

// self selects the caller's own token.
func self(_ *server, q *request, _ tokens) (target, error) {
	return target{hash: q.caller.hash, value: q.caller.presented}, nil
}

// byToken selects the token in the field "token". It checks no permission, because a caller who knows a token could
// just as well authenticate with it.
func byToken(s *server, q *request, _ tokens) (target, error) {
	value := q.fields.text("token")
	if value == "" {
		return target{}, errMissingToken
	}
	isPermanent := hashOf(value) == s.permanentTokenHash()
	// On the socket, the owner may present a token that the agent did not issue.
	presentedByOwner := q.caller.isOwner() && value == q.caller.presented
	if isPermanent || presentedByOwner {
		return target{value: value}, nil // the owner
	}
	return target{hash: hashOf(value), value: value}, nil
}

var errMissingToken = invalid("missing token ID: the token field is required")

// byTokenOrSelf is like byToken, but falls back to the caller's own token.
func byTokenOrSelf(s *server, q *request, all tokens) (target, error) {
	if q.fields.text("token") == "" {
		return self(s, q, all)
	}
	return byToken(s, q, all)
}

// byAccessor selects a token by its accessor. Accessors are not secret, so the token must be in the caller's subtree.
func byAccessor(s *server, q *request, all tokens) (target, error) {
	accessor := q.fields.text("accessor")
	if accessor == "" {
		return target{}, invalid("missing accessor")
	}
	for hash, t := range all {
		if t.Accessor != accessor || !s.acceptsToken(all, hash) {
			continue
		}
		if !all.isInSubtree(hash, q.caller.hash) {
			return target{}, refuse(http.StatusForbidden,
				"permission denied: the accessor must belong to the calling token or to one of its descendants")
		}
		return target{hash: hash}, nil
	}
	return target{}, errNoAccessor
}

var errNoAccessor = invalid("invalid accessor: the token is unknown or has expired")

// placeholderToken is the placeholder that is reported as the token of a socket request that carries none.
const placeholderToken = "keycustodian-agent"

// id returns the token value to report in a response.
func (t target) id() string {
	if t == (target{}) {
		return placeholderToken
	}
	return t.value
}

// owner is the record that is reported for the permanent token and for access through the socket.
var owner = token{Name: "keycustodian-agent", Path: "auth/token/root", Orphan: true}

// lookup returns an operation that describes the selected token. The owner can be described even if the token store is
// unreadable.
func lookup(find selector) operation {
	return func(s *server, _ context.Context, q *request) (*response, error) {
		all, readErr := s.tokens.read()
		found, err := find(s, q, all)
		switch {
		case err == nil && found.isOwner():
			return &response{data: owner.describe(found.id())}, nil
		case readErr != nil || err != nil:
			return nil, cmp.Or(readErr, err)
		case found.hash == q.caller.hash && q.caller.Uses == lastUse:
			// This request consumed the token's last use, so the token is no longer in the store.
			return &response{data: q.caller.describe(found.value)}, nil
		case !s.acceptsToken(all, found.hash):
			return nil, refuse(http.StatusForbidden, "bad token: the token is unknown or has expired")
		}
		return &response{data: all.effective(found.hash).describe(found.value)}, nil
	}
}

// renew returns an operation that resets the expiry of the selected token, by default using its initial TTL.
func renew(find selector) operation {
	return func(s *server, ctx context.Context, q *request) (*response, error) {
		// The owner's access never expires, and a selector recognises the owner without the stored tokens.
		// If the selector fails here, it is retried with those tokens below.
		if found, err := find(s, q, nil); err == nil && found.isOwner() {
			return &response{auth: owner.auth(found.id())}, nil
		}
		renewed := &response{}
		err := s.tokens.update(ctx, func(all tokens) error {
			found, err := find(s, q, all)
			if err != nil {
				return err
			}
			t := all[found.hash]
			switch {
			case !s.acceptsToken(all, found.hash):
				return invalid("token not found: the token is unknown or has expired")
			case !t.CanRenew:
				return invalid(
					"lease is not renewable: the token was created with renewable=false, or without a lifetime; " +
						"create a new token if this one expires")
			}
			t.RenewedAt = time.Now().UTC()
			renewed.warnings = t.setExpiry(t.RenewedAt, cmp.Or(q.fields.duration("increment"), seconds(t.TTL)))
			all[found.hash] = t
			renewed.auth = all.effective(found.hash).auth(found.value)
			return nil
		})
		return renewed, err
	}
}

var errPermanent = invalid("the permanent token and access through the socket cannot be revoked; " +
	"to replace the permanent token, delete the file vault-token and restart the agent")

// revoke returns an operation that revokes the selected token and its descendants. An unknown token is not an error,
// unless it could be the permanent token.
func revoke(find selector) operation {
	return func(s *server, ctx context.Context, q *request) (*response, error) {
		err := s.tokens.update(ctx, func(all tokens) error {
			found, err := find(s, q, all)
			if err != nil {
				return err
			}
			// The socket's server does not know the permanent token, so it cannot recognise an attempt to revoke it.
			// To avoid reporting a false success, it refuses any value without tokenPrefix, the prefix of the
			// tokens that the agent issues.
			mayBePermanent := s.permanentToken == "" && found.value != "" &&
				!strings.HasPrefix(found.value, tokenPrefix)
			if found.isOwner() || mayBePermanent {
				return errPermanent
			}
			delete(all, found.hash)
			all.prune(time.Now()) // deletes the descendants
			return nil
		})
		if err == errNoAccessor {
			return &response{warnings: []string{"No token found with this accessor"}}, nil
		}
		return &response{status: http.StatusNoContent}, err
	}
}

// revokeSelf revokes the caller's token. The socket requires no token, so there may be nothing to revoke.
func revokeSelf(s *server, ctx context.Context, q *request) (*response, error) {
	if s.permanentToken == "" && q.caller.isOwner() {
		return &response{status: http.StatusNoContent}, nil
	}
	return revoke(self)(s, ctx, q)
}

// revokeOrphan revokes a token but not its descendants. Its children become orphans.
func revokeOrphan(s *server, ctx context.Context, q *request) (*response, error) {
	if !q.caller.isOwner() {
		return nil, errOrphan
	}
	err := s.tokens.update(ctx, func(all tokens) error {
		found, err := byToken(s, q, all)
		switch {
		case err != nil:
			return err
		case found.isOwner():
			return errPermanent
		case !s.acceptsToken(all, found.hash):
			return invalid("token to revoke not found: the token is unknown or has expired")
		}
		for hash, t := range all {
			if t.Parent == found.hash {
				t.Parent, t.Orphan = "", true
				all[hash] = t
			}
		}
		delete(all, found.hash)
		return nil
	})
	return &response{status: http.StatusNoContent}, err
}

// listAccessors lists the accessors of the valid tokens in the caller's subtree.
func listAccessors(s *server, _ context.Context, q *request) (*response, error) {
	all, err := s.tokens.read()
	if err != nil {
		return nil, err
	}
	var accessors []string
	for hash, t := range all {
		if s.acceptsToken(all, hash) && all.isInSubtree(hash, q.caller.hash) {
			accessors = append(accessors, t.Accessor)
		}
	}
	if len(accessors) == 0 {
		return nil, errEmptyNotFound
	}
	slices.Sort(accessors)
	return &response{data: map[string]any{"keys": accessors}}, nil
}

// tidy removes the records of tokens that are no longer valid.
func tidy(s *server, ctx context.Context, _ *request) (*response, error) {
	err := s.tokens.update(ctx, func(all tokens) error {
		all.prune(time.Now())
		return nil
	})
	return &response{status: http.StatusAccepted}, err
}
