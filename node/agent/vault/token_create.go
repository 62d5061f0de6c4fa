package vault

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

// maxNote is how many bytes a text or a map may have that the agent only keeps and shows.
const maxNote = 1024

var tokenFields = fieldTable{
	"ttl":               supported(asLifetime),
	"lease":             supported(asLifetime), // the former name of ttl
	"explicit_max_ttl":  supported(asLifetime),
	"period":            supported(asLifetime),
	"renewable":         supported(asFlag).withDefault(true),
	"num_uses":          supported(asCount),
	"no_parent":         supported(asFlag),
	"policies":          supported(asList),
	"no_default_policy": supported(asFlag),
	"display_name":      supported(asNote),
	"meta":              supported(asNotes),

	"type":              rejected(asText, "the agent makes only tokens of the type service", "service"),
	"id":                rejected(asText, "the agent chooses every token itself"),
	"entity_alias":      rejected(asText, "the agent has no entities"),
	"role_name":         rejected(asText, noRoles),
	"bound_cidrs":       rejected(asList, onlyLocal),
	"token_bound_cidrs": rejected(asList, onlyLocal),
	"wrap_ttl":          rejected(asLifetime, noWrapping),
}

// asLifetime is asDuration, but a fraction of one second is not taken for 0, which is no limit.
func asLifetime(raw any) (any, error) {
	text, _ := scalar(raw)
	if exact, err := time.ParseDuration(text); err == nil && exact > 0 && exact < time.Second {
		return time.Second, nil
	}
	return asDuration(raw)
}

// asNote is a text of limited length.
func asNote(raw any) (any, error) {
	if text, _ := scalar(raw); len(text) > maxNote {
		return nil, fmt.Errorf("want at most %d bytes", maxNote)
	}
	return asText(raw)
}

// asNotes is a map[string]string of limited size: an object, or NAME=VALUE alone or in a list.
func asNotes(raw any) (any, error) {
	wrong := errors.New("want an object of strings")
	object, isObject := raw.(map[string]any)
	if !isObject {
		pairs, isList := raw.([]any)
		if !isList && raw != "" {
			pairs = []any{raw}
		}
		object = map[string]any{}
		for _, pair := range pairs {
			text, _ := scalar(pair)
			name, value, ok := strings.Cut(text, "=")
			if !ok {
				return nil, wrong
			}
			object[name] = value
		}
	}
	notes := map[string]string{}
	for name, value := range object {
		text, ok := scalar(value)
		if !ok && value != nil {
			return nil, wrong
		}
		notes[name] = text
	}
	return notes, checkNotes(notes)
}

func checkNotes(notes map[string]string) error {
	size := 0
	for name, text := range notes {
		size += len(name) + len(text) + 1
	}
	if size > maxNote {
		return fmt.Errorf("want at most %d bytes", maxNote)
	}
	return nil
}

var (
	notInName = regexp.MustCompile(`[^a-zA-Z0-9-]`)
	errOrphan = invalid("only the permanent token and the socket make an orphan token, because it would outlive the token that asks")
)

func createToken(s *server, ctx context.Context, q *request) (*response, error) {
	f := q.fields
	t := token{
		Path: q.path(), Orphan: f.flag("no_parent") || q.path() == "auth/token/create-orphan", Uses: f.number("num_uses"),
		Name: strings.TrimSuffix(notInName.ReplaceAllString("token-"+f.text("display_name"), "-"), "-"), Meta: valueOf[map[string]string](f, "meta"),
		MaxTTL: wholeSeconds(f.duration("explicit_max_ttl")), Period: wholeSeconds(f.duration("period")), CanRenew: f.flag("renewable"),
	}
	if t.Orphan && !q.caller.isOwner() {
		return nil, errOrphan
	}
	var err error
	if t.NoKeys, err = onlyDefault(f); err != nil {
		return nil, err
	}
	ttl := cmp.Or(f.duration("ttl"), f.duration("lease"), seconds(t.Period), seconds(t.MaxTTL))
	if ttl == 0 && t.NoKeys {
		ttl = longestTTL
	}
	return s.issue(ctx, q, t, ttl)
}

// onlyDefault reports whether a token is to have no policy but default, which in Vault gives no
// right to a key.
func onlyDefault(f fields) (bool, error) {
	policies := strings.Fields(strings.ToLower(strings.Join(f.list("policies"), " ")))
	for _, policy := range policies {
		if policy != "root" && policy != "default" {
			return false, invalid("policies: %.40q is not supported: %s", policy, noPolicies)
		}
	}
	only := len(policies) > 0 && !slices.Contains(policies, "root")
	if only && f.flag("no_default_policy") {
		return false, invalid("no_default_policy is not supported with the policy default alone: the token could do nothing")
	}
	return only, nil
}

// login makes a token for a program that insists on logging in. It has the right already, by its
// token or by the socket.
func login(s *server, ctx context.Context, q *request) (*response, error) {
	method := q.segments[1] // what follows login may be a user's name
	if len(method) > maxNote {
		return nil, errNoPath
	}
	q.warn("the agent has no auth methods: it has not checked the credentials, and the token has all rights of the agent, whatever the role")
	// Without a period the program would stop at longestTTL: its next login has this token set, and so ends with it.
	t := token{Path: "auth/" + method + "/login", Name: method, CanRenew: true, Period: wholeSeconds(longestTTL)}
	return s.issue(ctx, q, t, longestTTL)
}

// issue makes a token below the caller's. With a ttl of 0 it ends only with its parent.
func (s *server) issue(ctx context.Context, q *request, t token, ttl time.Duration) (*response, error) {
	c := q.caller
	if c.Uses != 0 {
		return nil, invalid("restricted use token cannot generate child tokens: they would have more uses")
	}
	if t.Within = cmp.Or(c.namespace, c.Within); len(t.Within) > maxNote {
		return nil, invalid("X-Vault-Namespace: want at most %d bytes", maxNote)
	}
	if err := c.checkNamespace(t.Within); err != nil {
		return nil, err
	}
	now, text, made := time.Now().UTC(), tokenPrefix+rand.Text(), &response{}
	t.Accessor, t.Parent, t.Client, t.Issuer, t.CreatedAt = rand.Text(), c.hash, s.client, c.Issuer, now
	if c.isOwner() {
		t.Issuer = s.issuer()
	}
	if t.CanRenew = t.CanRenew && ttl > 0; ttl > 0 {
		made.warnings = t.extend(now, ttl)
		t.TTL = wholeSeconds(t.EndsAt.Sub(now))
	}
	return made, s.tokens.change(ctx, func(all tokens) error {
		all.prune(now)
		if !c.isOwner() && !s.acceptsToken(all, c.hash) {
			return errInactiveToken
		}
		if err := all.makeRoom(t); err != nil {
			return err
		}
		all[hashOf(text)] = t
		made.auth = all.effective(hashOf(text)).auth(text)
		return nil
	})
}
