package transit

// This file authenticates requests to an agent. A request may carry the permanent token ([Config.Token]) or a token
// that the agent has issued. An agent without a permanent token relies on the permissions of its Unix socket.

import (
	"crypto/subtle"
	"net/http"
	"slices"
	"strings"
	"time"
)

// caller identifies the sender of a request. Unless it is anonymous, an agent's caller is either the holder of an
// issued token or the agent's owner, who presents the permanent token or connects through the socket.
type caller struct {
	presented string // the token sent with the request, valid or not
	hash      string // the hash of the issued token; empty for the owner
	token            // the issued token after this request was counted; Uses is lastUse if that exhausted it
	namespace string // the request's namespace, with a trailing slash
	anonymous bool   // the path requires no token, and none was checked
}

// lastUse is the num_uses that Vault reports during a token's final request, because 0 means unlimited.
const lastUse = -1

func (c caller) isOwner() bool { return c.hash == "" && !c.anonymous }

var (
	// unauthenticatedPaths require no token in Vault. Requests for them do not count against a token's use limit.
	unauthenticatedPaths = []string{"sys/health", "sys/seal-status", "sys/leader", "sys/init"}
	// defaultPolicyPaths are the additional paths that are open to a token whose only policy is "default".
	defaultPolicyPaths = []string{"auth/token/lookup-self", "auth/token/renew-self", "auth/token/revoke-self"}

	errInactiveToken = refuse(http.StatusForbidden,
		"permission denied: invalid token: it has expired, reached its use limit, been revoked, "+
			"or belongs to another agent: get a new token").
		withReason(reasonToken)
	errWrongToken = refuse(http.StatusForbidden,
		"permission denied: invalid token: X-Vault-Token does not match this agent's token").
		withReason(reasonToken)
)

// authenticateAtAgent authenticates a request and fills in q.caller. It compares the permanent token by hash, so that
// timing does not reveal the token's length.
func (s *server) authenticateAtAgent(q *request) error {
	c, path := &q.caller, q.path()
	if s.permanentToken != "" && c.presented == "" && slices.Contains(unauthenticatedPaths, path) {
		c.anonymous = true
		return nil
	}

	permanent := s.permanentToken != "" &&
		subtle.ConstantTimeCompare([]byte(hashOf(s.permanentToken)), []byte(hashOf(c.presented))) == 1
	issued := !permanent && strings.HasPrefix(c.presented, tokenPrefix)
	if s.permanentToken != "" && !permanent && !issued {
		return errWrongToken
	}
	if !issued {
		return nil // the owner, who has presented the permanent token or connected through the socket
	}

	err := s.verifyIssuedToken(q.http, c, path)
	if err == errInactiveToken && s.permanentToken == "" && isLogin(path) {
		// Clients still send their expired token when they log in again. This agent has no permanent token, so a
		// caller without any token would be the owner. Ignore the inactive token, and treat this caller the same way.
		*c = caller{namespace: c.namespace}
		return nil
	}
	return err
}

func presentedToken(r *http.Request) string {
	if token := r.Header.Get("X-Vault-Token"); token != "" {
		return token
	}
	if token, ok := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer "); ok {
		return strings.TrimSpace(token)
	}
	return ""
}

// verifyIssuedToken validates the token that c presented and stores its record in c. If path requires a token, it
// also counts the request against the token's use limit and checks the token's policy.
func (s *server) verifyIssuedToken(r *http.Request, c *caller, path string) error {
	all, err := s.tokens.read()
	if err != nil {
		return err
	}
	c.hash = hashOf(c.presented)
	if !s.acceptsToken(all, c.hash) {
		return errInactiveToken
	}
	c.token = all[c.hash]
	if slices.Contains(unauthenticatedPaths, path) {
		return nil
	}

	if c.Uses > 0 { // the token has a use limit
		if err := s.tokens.update(r.Context(), func(all tokens) error {
			return s.consumeTokenUse(all, c)
		}); err != nil {
			return err
		}
	}
	if c.NoKeys && !slices.Contains(defaultPolicyPaths, path) {
		return refuse(http.StatusForbidden,
			"permission denied: a token with only the default policy can only look up, renew and revoke itself: "+
				"create a token without specifying policies")
	}
	return nil
}

// consumeTokenUse decrements the remaining uses of the caller's token, and deletes the token if none are left. It
// validates the token again, because a concurrent request may have consumed the last use.
func (s *server) consumeTokenUse(all tokens, c *caller) error {
	if !s.acceptsToken(all, c.hash) {
		return errInactiveToken
	}
	c.token = all[c.hash]
	c.Uses--
	all[c.hash] = c.token
	if c.Uses == 0 {
		c.Uses = lastUse
		// The expiry depends on the token's ancestors, and cannot be computed once the record is deleted.
		c.EndsAt, _ = all.expiry(c.hash, time.Now())
		delete(all, c.hash)
	}
	return nil
}

// acceptsToken reports whether a token is valid and was issued for this agent. Other agents that share the state
// directory may have the permissions of a different client.
func (s *server) acceptsToken(all tokens, hash string) bool {
	_, valid := all.expiry(hash, time.Now())
	t := all[hash]
	// t.Issuer is the hash of the permanent token from which t descends, or empty if t originated at a socket.
	// It is compared with this agent's permanent token only if both exist.
	issuerMatches := s.permanentToken == "" || t.Issuer == "" || t.Issuer == s.permanentTokenHash()
	return valid && t.Client == s.client && issuerMatches
}

// permanentTokenHash returns the hash of the permanent token, or "" if there is none. Issued tokens record this
// hash, so that replacing the permanent token invalidates them.
func (s *server) permanentTokenHash() string {
	if s.permanentToken == "" {
		return ""
	}
	return hashOf(s.permanentToken)
}

// checkNamespace returns an error if mount is outside c.Within, the namespace in which the caller's token was created.
// A Vault namespace is only a prefix of mount paths here.
func (c caller) checkNamespace(mount string) error {
	if !strings.HasPrefix(mount+"/", c.Within) {
		return refuse(http.StatusForbidden, "permission denied: the token is valid only in the namespace %s", c.Within)
	}
	return nil
}

// isLogin reports whether path is auth/METHOD/login, optionally followed by a user name.
func isLogin(path string) bool {
	segments := splitPath(path)
	return len(segments) >= 3 && segments[0] == "auth" && segments[2] == "login"
}
