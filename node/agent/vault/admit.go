package vault

import (
	"crypto/subtle"
	"net/http"
	"slices"
	"strings"
	"time"
)

// caller is who makes a request: a token that the agent made, or the agent's owner. The owner
// has the permanent token, or uses the socket.
type caller struct {
	presented string // the token of the request, whatever it is
	hash      string // empty for the owner
	token            // as it was after this use; Uses is lastUse if that was the last
	namespace string // of the request, with its last slash
	anonymous bool   // the path needs no token, and none was checked
}

// lastUse is what Vault shows as num_uses during the last use, because 0 means no limit.
const lastUse = -1

func (c caller) isOwner() bool { return c.hash == "" && !c.anonymous }

var (
	// unauthenticatedPaths are the paths for which Vault needs no token. They do not use one up.
	unauthenticatedPaths = []string{"sys/health", "sys/seal-status", "sys/leader", "sys/init"}
	// defaultPolicyPaths are the further paths that a token with only the policy default may use.
	defaultPolicyPaths = []string{"auth/token/lookup-self", "auth/token/renew-self", "auth/token/revoke-self"}

	errInactiveToken = refuse(http.StatusForbidden, "permission denied: invalid token: it has expired, is used up or revoked, or is for another agent: get a new one").
				withReason(reasonToken)
	errWrongToken = refuse(http.StatusForbidden, "permission denied: invalid token: X-Vault-Token is not the token of this agent").
			withReason(reasonToken)
)

// admit finds out who asks, and counts one use of the token. It compares hashes, so that the
// time does not reveal the length of the permanent token.
func (s *server) admit(q *request) error {
	c, path := &q.caller, q.path()
	if s.token != "" && c.presented == "" && slices.Contains(unauthenticatedPaths, path) {
		c.anonymous = true
		return nil
	}
	permanent := s.token != "" && subtle.ConstantTimeCompare([]byte(hashOf(s.token)), []byte(hashOf(c.presented))) == 1
	issued := !permanent && strings.HasPrefix(c.presented, tokenPrefix)
	if s.token != "" && !permanent && !issued {
		return errWrongToken
	}
	if !issued {
		return nil
	}
	err := s.verifyIssuedToken(q.http, c, path)
	if err == errInactiveToken && s.token == "" && isLogin(path) { // clients log in again with their old token still set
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

// verifyIssuedToken looks the caller's token up, and counts the use.
func (s *server) verifyIssuedToken(r *http.Request, c *caller, path string) error {
	all, err := s.tokens.read()
	if err != nil {
		return err
	}
	if c.hash = hashOf(c.presented); !s.acceptsToken(all, c.hash) {
		return errInactiveToken
	}
	c.token = all[c.hash]
	if slices.Contains(unauthenticatedPaths, path) {
		return nil
	}
	if c.Uses > 0 {
		if err := s.tokens.change(r.Context(), func(all tokens) error { return s.consumeTokenUse(all, c) }); err != nil {
			return err
		}
	}
	if c.NoKeys && !slices.Contains(defaultPolicyPaths, path) {
		return refuse(http.StatusForbidden, "permission denied: a token with only the policy default may only look up, renew and revoke itself: "+
			"make one without policies")
	}
	return nil
}

// consumeTokenUse takes one use from a token. Another request may have taken the last one meanwhile.
func (s *server) consumeTokenUse(all tokens, c *caller) error {
	if !s.acceptsToken(all, c.hash) {
		return errInactiveToken
	}
	c.token = all[c.hash]
	c.Uses--
	all[c.hash] = c.token
	if c.Uses == 0 {
		c.Uses = lastUse
		c.EndsAt, _ = all.end(c.hash, time.Now())
		delete(all, c.hash)
	}
	return nil
}

// acceptsToken reports whether a token is valid, and is for this agent. Others that share the state
// folder may have another client's rights.
func (s *server) acceptsToken(all tokens, hash string) bool {
	_, valid := all.end(hash, time.Now())
	t := all[hash]
	return valid && t.Client == s.client && (s.token == "" || t.Issuer == "" || t.Issuer == s.issuer())
}

// issuer ties a token to the permanent one, so that it ends when that is replaced.
func (s *server) issuer() string {
	if s.token == "" {
		return ""
	}
	return hashOf(s.token)
}

// checkNamespace refuses a mount outside the namespace in which the caller's token was made.
func (c caller) checkNamespace(mount string) error {
	if !strings.HasPrefix(mount+"/", c.Within) {
		return refuse(http.StatusForbidden, "permission denied: the token is only for the namespace %s", c.Within)
	}
	return nil
}

// isLogin reports whether a path is auth/METHOD/login, with or without a user's name.
func isLogin(path string) bool {
	segments := split(path)
	return len(segments) >= 3 && segments[0] == "auth" && segments[2] == "login"
}
