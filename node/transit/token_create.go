package transit

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// This file issues the tokens of an agent, the process that serves Vault's API on a client's machine.
//
// A new token is a child of the caller's token, and is valid only as long as its parent. The root of this tree is the
// agent's owner: whoever presents the permanent token ([Config.Token]) or connects through the Unix socket. Only the
// owner may create an orphan, which is Vault's term for a token without a parent.

// maxMetadataSize limits the size, in bytes, of a descriptive string or map that a client supplies.
const maxMetadataSize = 1024

// tokenFields declares the fields of auth/token/create. A rejected field is refused with the given reason, unless its
// value is empty or is listed after the reason.
var tokenFields = fieldTable{
	"ttl":               supported(asLifetime),
	"lease":             supported(asLifetime), // Vault's older name for ttl
	"explicit_max_ttl":  supported(asLifetime),
	"period":            supported(asLifetime),
	"renewable":         supported(asFlag).withDefault(true),
	"num_uses":          supported(asCount),
	"no_parent":         supported(asFlag),
	"policies":          supported(asList),
	"no_default_policy": supported(asFlag),
	"display_name":      supported(asShortText),
	"meta":              supported(asMetadata),

	"type":              rejected(asText, "the agent creates only tokens of type service", "service"),
	"id":                rejected(asText, "the agent generates every token itself"),
	"entity_alias":      rejected(asText, "the agent has no entities"),
	"role_name":         rejected(asText, noRoles),
	"bound_cidrs":       rejected(asList, onlyLocal),
	"token_bound_cidrs": rejected(asList, onlyLocal),
	"wrap_ttl":          rejected(asLifetime, noWrapping),
}

// asLifetime is like asDuration, but rounds a positive duration below one second up, because 0 means unlimited.
func asLifetime(raw any) (any, error) {
	text, _ := scalarText(raw)
	if exact, err := time.ParseDuration(text); err == nil && exact > 0 && exact < time.Second {
		return time.Second, nil
	}
	return asDuration(raw)
}

// asShortText decodes a string of at most maxMetadataSize bytes.
func asShortText(raw any) (any, error) {
	if text, _ := scalarText(raw); len(text) > maxMetadataSize {
		return nil, fmt.Errorf("must be at most %d bytes", maxMetadataSize)
	}
	return asText(raw)
}

// asMetadata decodes an object, a NAME=VALUE string or a list of such strings to a map[string]string of limited size.
func asMetadata(raw any) (any, error) {
	typeErr := errors.New("must be an object of strings")
	object, isObject := raw.(map[string]any)
	if !isObject {
		pairs, isList := raw.([]any)
		if !isList && raw != "" {
			pairs = []any{raw}
		}
		object = map[string]any{}
		for _, pair := range pairs {
			text, _ := scalarText(pair)
			name, value, ok := strings.Cut(text, "=")
			if !ok {
				return nil, typeErr
			}
			object[name] = value
		}
	}

	meta := map[string]string{}
	for name, value := range object {
		text, ok := scalarText(value)
		if !ok && value != nil {
			return nil, typeErr
		}
		meta[name] = text
	}
	return meta, checkMetadataSize(meta)
}

func checkMetadataSize(meta map[string]string) error {
	size := 0
	for name, text := range meta {
		size += len(name) + len(text) + 1
	}
	if size > maxMetadataSize {
		return fmt.Errorf("must be at most %d bytes", maxMetadataSize)
	}
	return nil
}

var (
	invalidNameChar = regexp.MustCompile(`[^a-zA-Z0-9-]`)
	errOrphan       = invalid(
		"creating an orphan token requires the agent's permanent token or its socket, " +
			"because the orphan would outlive the calling token")
)

// createToken handles auth/token/create and auth/token/create-orphan.
func createToken(s *server, ctx context.Context, q *request) (*response, error) {
	f := q.fields
	t := token{
		Path: q.path(), Orphan: f.flag("no_parent") || q.path() == "auth/token/create-orphan",
		Uses: f.number("num_uses"),
		Name: strings.TrimSuffix(invalidNameChar.ReplaceAllString("token-"+f.text("display_name"), "-"), "-"),
		Meta: valueOf[map[string]string](f, "meta"), MaxTTL: wholeSeconds(f.duration("explicit_max_ttl")),
		Period: wholeSeconds(f.duration("period")), CanRenew: f.flag("renewable"),
	}
	if t.Orphan && !q.caller.isOwner() {
		return nil, errOrphan
	}
	var err error
	if t.NoKeys, err = hasOnlyDefaultPolicy(f); err != nil {
		return nil, err
	}
	// The lifetime is the first of these that is set. A token without one never expires, which is allowed only with
	// the policy "root". A NoKeys token has just the policy "default", and gets longestTTL (32 days) instead.
	ttl := cmp.Or(f.duration("ttl"), f.duration("lease"), seconds(t.Period), seconds(t.MaxTTL))
	if ttl == 0 && t.NoKeys {
		ttl = longestTTL
	}
	return s.issueToken(ctx, q, t, ttl)
}

// hasOnlyDefaultPolicy validates the requested policies and reports whether "default" is the only one. In Vault, that
// policy grants no access to keys.
func hasOnlyDefaultPolicy(f fields) (bool, error) {
	policies := strings.Fields(strings.ToLower(strings.Join(f.list("policies"), " ")))
	for _, policy := range policies {
		if policy != "root" && policy != "default" {
			return false, invalid("policies: %.40q is not supported: %s", policy, noPolicies)
		}
	}
	onlyDefault := len(policies) > 0 && !slices.Contains(policies, "root")
	if onlyDefault && f.flag("no_default_policy") {
		return false, invalid(
			"no_default_policy is not supported if default is the only policy: the token would have no permissions; " +
				"omit no_default_policy")
	}
	return onlyDefault, nil
}

// login issues a token to a program that insists on logging in. It checks no credentials, because the caller has
// already been admitted by its token or through the socket.
func login(s *server, ctx context.Context, q *request) (*response, error) {
	method := q.segments[1] // the path is auth/METHOD/login, optionally followed by a user name
	if len(method) > maxMetadataSize {
		return nil, errNoPath
	}
	q.warn("the agent has no auth methods and has not checked the credentials: " +
		"the token has all of the agent's permissions, regardless of the role; to restrict access, " +
		"run another agent whose client has fewer permissions")

	// The token is periodic, which means that it can be renewed indefinitely. Renewal is the program's only way to
	// retain access beyond longestTTL: if it logs in again, it presents this token, and so receives a child that
	// expires with this token.
	t := token{Path: "auth/" + method + "/login", Name: method, CanRenew: true, Period: wholeSeconds(longestTTL)}
	return s.issueToken(ctx, q, t, longestTTL)
}

// issueToken completes t, stores it as a child of the caller, and returns a response with the new secret value. If ttl
// is 0, the token has no expiry of its own.
func (s *server) issueToken(ctx context.Context, q *request, t token, ttl time.Duration) (*response, error) {
	parent := q.caller
	if parent.Uses != 0 { // 0 means unlimited
		return nil, invalid("restricted use token cannot generate child tokens: they would bypass its limit; " +
			"use a token without num_uses")
	}
	// Within is the Vault namespace to which a token is confined. The new token gets the namespace that the request
	// specifies (parent.namespace). If there is none, it inherits its parent's.
	t.Within = cmp.Or(parent.namespace, parent.Within)
	if len(t.Within) > maxMetadataSize {
		return nil, invalid("X-Vault-Namespace: must be at most %d bytes", maxMetadataSize)
	}
	if err := parent.checkNamespace(t.Within); err != nil {
		return nil, err
	}

	now := time.Now().UTC()
	tokenValue := tokenPrefix + rand.Text()
	t.Accessor = rand.Text()
	t.CreatedAt = now
	t.Parent, t.Client = parent.hash, s.client // s.client is the cluster client as which this agent acts
	t.Issuer = parent.Issuer                   // identifies the permanent token from which t descends
	if parent.isOwner() {
		t.Issuer = s.permanentTokenHash()
	}
	t.CanRenew = t.CanRenew && ttl > 0
	resp := &response{}
	if ttl > 0 {
		resp.warnings = t.setExpiry(now, ttl)
		t.TTL = wholeSeconds(t.EndsAt.Sub(now))
	}

	err := s.tokens.update(ctx, func(all tokens) error {
		all.prune(now)
		// The parent may have expired or been revoked since the request was admitted.
		if !parent.isOwner() && !s.acceptsToken(all, parent.hash) {
			return errInactiveToken
		}
		if err := all.evictIfFull(t); err != nil {
			return err
		}
		all[hashOf(tokenValue)] = t
		resp.auth = all.effective(hashOf(tokenValue)).auth(tokenValue)
		return nil
	})
	return resp, err
}
