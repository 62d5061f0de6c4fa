package operator

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
)

// ClientChange adds, changes or removes a client.
type clientStep struct {
	changePosition
	Name        string  `json:"name"`
	Fingerprint string  `json:"fingerprint"`
	Role        api.Who `json:"role"`
	// Public is the key of a client that is added.
	Public []byte `json:"public,omitempty"`
	// Auth and Login are as in [api.Client].
	Auth  api.ClientAuth    `json:"auth,omitempty"`
	Login *api.LoginBinding `json:"login,omitempty"`
	// Before is nil if the client is added, and After if it is removed.
	Before *clientRights `json:"before,omitempty"`
	After  *clientRights `json:"after,omitempty"`
}

func (c *clientStep) subject() string { return "client " + c.Fingerprint }

// Explain implements [changeStep].
func (c *clientStep) Explain() stepReview {
	s := stepReview{Kind: "client", Text: "change client " + c.Name}
	if c.Before == nil {
		s.Text = "add client " + c.Name
	} else if c.After == nil {
		s.Text = "remove client " + c.Name
	}
	old, next := cmp.Or(c.Before, c.After, &clientRights{}), cmp.Or(c.After, c.Before, &clientRights{})
	prefix := func(text string) string { return cmp.Or(text, "EVERY KEY") }
	terms := func(l api.Limit) string { return strings.TrimPrefix(limitText(l)[len(l.Keys):], ", ") }
	s.field(string(c.Role), c.Fingerprint, c.Fingerprint)
	s.field("auth", string(c.Auth), string(c.Auth))
	for _, row := range describe.Login(c.Login) {
		s.field(row[0], row[1], row[1])
	}
	if c.hasAuthOrEnd() {
		s.field("ends", describe.ClientEnd(old.EndsAt), describe.ClientEnd(next.EndsAt))
	}
	s.field("prefixes", listOf(old.Prefixes, prefix), listOf(next.Prefixes, prefix))
	s.field("verbs", verbSet(old.Verbs).String(), verbSet(next.Verbs).String())
	for _, keys := range limitKeys(old, next) {
		s.field("limit on "+keys, terms(old.limit(keys)), terms(next.limit(keys)))
	}
	return s
}

// hasAuthOrEnd reports whether the step needs [fsm.ClientAuthSince].
func (c *clientStep) hasAuthOrEnd() bool {
	return c.Auth != api.AuthKey || c.Before != nil && c.Before.EndsAt != nil || c.After != nil && c.After.EndsAt != nil
}

// check refuses terms that are not those of one request.
func (c *clientStep) check() error {
	for _, r := range []*clientRights{c.Before, c.After} {
		if r != nil && (len(r.Prefixes) > fsm.MaxPrefixes || len(r.Limits) > fsm.MaxUseLimits) {
			return fmt.Errorf("a client has at most %d prefixes and %d limits", fsm.MaxPrefixes, fsm.MaxUseLimits)
		} else if r != nil && slices.ContainsFunc(r.Prefixes, func(p string) bool { return len(p) > fsm.MaxName }) {
			return fmt.Errorf("a prefix of client %.63q would have more than %d characters", c.Name, fsm.MaxName)
		} else if r != nil && r.EndsAt != nil && !r.EndsAt.Equal(r.EndsAt.Truncate(time.Millisecond)) {
			return errors.New("a client's end is given in whole milliseconds")
		}
	}
	switch {
	case c.Before.Equal(c.After):
		return errors.New("it changes nothing")
	case (c.Auth == api.AuthLogin) != (c.Login != nil),
		c.Login != nil && (*fsm.LoginBinding)(c.Login).Fingerprint().String() != c.Fingerprint:
		return errors.New("a login is given with its own binding, and no other client has one")
	case c.Auth != api.AuthKey && (c.Role != api.User || c.Public != nil || c.Login == nil && c.Auth != api.AuthToken):
		return errors.New("a token or login is a user without a key, and there is no other kind")
	case c.Before == nil && c.Auth == api.AuthKey && fsm.FingerprintOf(c.Public).String() != c.Fingerprint:
		return errors.New("a client is added with its own public key")
	}
	return nil
}

// isCombined reports whether the step changes a limit and anything else, which needs [fsm.RightsWithLimitsSince].
func (c *clientStep) isCombined() bool {
	before := cmp.Or(c.Before, &clientRights{})
	n := len(changedLimits(before, cmp.Or(c.After, before)))
	return n > 1 || n == 1 && !before.sameAccess(c.After)
}

func (c *clientStep) describe(at *planned) (stepFacts, error) {
	if err := c.check(); err != nil {
		return stepFacts{}, err
	}
	facts := c.facts(at, c.Explain())
	if c.After == nil {
		return facts, nil
	}
	loosens := func(l api.Limit) bool { return !limitWithin(l, c.Before.limit(l.Keys)) }
	if c.Before == nil || c.After.exceeds(c.Before) || slices.ContainsFunc(changedLimits(c.Before, c.After), loosens) {
		facts.ceremony, facts.fields = fsm.CeremonyChange, []string{"Permit"}
	}
	if len(c.later) == 0 {
		return facts, nil
	}
	facts.details = append(facts.details, "a later step changes these rights; they remain if the plan stops first")
	last := c.later[len(c.later)-1].(*clientStep)
	if err := last.check(); err != nil {
		return facts, err
	}
	if c.After.exceeds(cmp.Or(c.Before, &clientRights{})) && c.After.exceeds(cmp.Or(last.After, &clientRights{})) {
		facts.warnings = []string{"client " + c.Name + " first gets a prefix, verb or end that it does not keep"}
	}
	return facts, nil
}

// matches reports whether a client is that of the change and has these rights, or whether both are nil.
// A login's fingerprint covers its binding.
func (c *clientStep) matches(client *api.Client, r *clientRights) bool {
	if client == nil {
		return r == nil
	}
	return client.Name == c.Name && client.Fingerprint == c.Fingerprint && client.Role == c.Role &&
		client.Auth == c.Auth && r.Equal(&clientRights{client.Prefixes, client.Verbs, client.Limits, client.EndsAt})
}
