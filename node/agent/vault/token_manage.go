package vault

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strings"
	"time"
)

// target is the token that a request is about.
type target struct {
	hash  string // empty for the owner
	value string // the token itself, if the request has it
}

// selector finds the target of a request. The target need not be valid.
type selector func(s *server, q *request, all tokens) (target, error)

func self(_ *server, q *request, _ tokens) (target, error) {
	return target{q.caller.hash, q.caller.presented}, nil
}

// byToken needs no right: whoever has a token could also send the request with it.
func byToken(s *server, q *request, _ tokens) (target, error) {
	text := q.fields.text("token")
	switch {
	case text == "":
		return target{}, invalid("missing token ID: want the field token")
	case hashOf(text) == s.issuer(), q.caller.isOwner() && text == q.caller.presented:
		return target{value: text}, nil
	}
	return target{hashOf(text), text}, nil
}

// byTokenOrSelf is for a lookup, which without a token is about the caller.
func byTokenOrSelf(s *server, q *request, all tokens) (target, error) {
	if q.fields.text("token") == "" {
		return self(s, q, all)
	}
	return byToken(s, q, all)
}

// byAccessor finds only tokens that the caller manages. An accessor is no secret.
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
			return target{}, refuse(http.StatusForbidden, "permission denied: by its accessor a token reaches only itself and the tokens that descend from it")
		}
		return target{hash: hash}, nil
	}
	return target{}, errNoAccessor
}

var errNoAccessor = invalid("invalid accessor: no token has it, or the token has ended")

// ownerToken is what a socket shows as the token of a request without one.
const ownerToken = "keycustodian-agent"

func (t target) id() string {
	if t == (target{}) {
		return ownerToken
	}
	return t.value
}

// owner describes the permanent token, and the use of the socket.
var owner = token{Name: "keycustodian-agent", Path: "auth/token/root", Orphan: true}

func lookup(find selector) operation {
	return func(s *server, _ context.Context, q *request) (*response, error) {
		all, readErr := s.tokens.read()
		found, err := find(s, q, all)
		switch {
		case err == nil && found.hash == "":
			return &response{data: owner.describe(found.id())}, nil
		case readErr != nil || err != nil:
			return nil, cmp.Or(readErr, err)
		case found.hash == q.caller.hash && q.caller.Uses == lastUse:
			return &response{data: q.caller.describe(found.value)}, nil
		case !s.acceptsToken(all, found.hash):
			return nil, refuse(http.StatusForbidden, "bad token: it is unknown, or has ended")
		}
		return &response{data: all.effective(found.hash).describe(found.value)}, nil
	}
}

func renew(find selector) operation {
	return func(s *server, ctx context.Context, q *request) (*response, error) {
		if found, err := find(s, q, nil); err == nil && found.hash == "" {
			return &response{auth: owner.auth(found.id())}, nil // it never ends, so there is nothing to do
		}
		renewed := &response{}
		return renewed, s.tokens.update(ctx, func(all tokens) error {
			found, err := find(s, q, all)
			t := all[found.hash]
			switch {
			case err != nil:
				return err
			case !s.acceptsToken(all, found.hash):
				return invalid("token not found: it is unknown, or has ended")
			case !t.CanRenew:
				return invalid("lease is not renewable: the token was made with renewable false, or without a lifetime")
			}
			t.RenewedAt = time.Now().UTC()
			renewed.warnings = t.setExpiry(t.RenewedAt, cmp.Or(q.fields.duration("increment"), seconds(t.TTL)))
			all[found.hash] = t
			renewed.auth = all.effective(found.hash).auth(found.value)
			return nil
		})
	}
}

var errPermanent = invalid("only tokens that the agent made can be revoked. The socket needs no token. " +
	"To replace the permanent token, delete the file vault-token and restart the agent")

// revoke ends a token and all that descend from it.
func revoke(find selector) operation {
	return func(s *server, ctx context.Context, q *request) (*response, error) {
		err := s.tokens.update(ctx, func(all tokens) error {
			found, err := find(s, q, all)
			// A socket does not know the permanent token, so any that the agent did not make may be it.
			if err == nil && (found.hash == "" || s.token == "" && found.value != "" && !strings.HasPrefix(found.value, tokenPrefix)) {
				return errPermanent
			}
			delete(all, found.hash)
			all.prune(time.Now())
			return err
		})
		if err == errNoAccessor {
			return &response{warnings: []string{"No token found with this accessor"}}, nil
		}
		return &response{status: http.StatusNoContent}, err
	}
}

// revokeSelf revokes the caller's token. The socket admits without one, so there may be nothing to revoke.
func revokeSelf(s *server, ctx context.Context, q *request) (*response, error) {
	if s.token == "" && q.caller.isOwner() {
		return &response{status: http.StatusNoContent}, nil
	}
	return revoke(self)(s, ctx, q)
}

// revokeOrphan ends a token, and lets its children live on without a parent.
func revokeOrphan(s *server, ctx context.Context, q *request) (*response, error) {
	if !q.caller.isOwner() {
		return nil, errOrphan
	}
	return &response{status: http.StatusNoContent}, s.tokens.update(ctx, func(all tokens) error {
		found, err := byToken(s, q, all)
		switch {
		case err != nil:
			return err
		case found.hash == "":
			return errPermanent
		case !s.acceptsToken(all, found.hash):
			return invalid("token to revoke not found: it is unknown, or has ended")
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
}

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

func tidy(s *server, ctx context.Context, _ *request) (*response, error) {
	return &response{status: http.StatusAccepted}, s.tokens.update(ctx, func(all tokens) error {
		all.prune(time.Now())
		return nil
	})
}
