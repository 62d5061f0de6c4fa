package plan

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// ClientChange is the step that adds, changes or removes a client.
//
// A client authenticates with one kind of credential, which Auth selects: a key, a token or a login. A login is defined
// by its binding, which specifies the issuer and the claims of the JWTs to accept.
type ClientChange struct {
	Sequence
	Name        string            `json:"name"`
	Fingerprint string            `json:"fingerprint"`
	Role        api.Who           `json:"role"`
	Public      []byte            `json:"public,omitempty"` // an added client's public key; required for an approver
	Auth        api.ClientAuth    `json:"auth,omitempty"`
	Login       *api.LoginBinding `json:"login,omitempty"`   // the current binding, or that of an added client
	Before      *Permissions      `json:"before,omitempty"`  // nil if the client is added
	After       *Permissions      `json:"after,omitempty"`   // nil if it is removed
	Revives     bool              `json:"revives,omitempty"` // permits adding a client that was removed before the plan
}

func (c *ClientChange) Subject() string { return "client " + c.Fingerprint }

// Explain implements [Change].
func (c *ClientChange) Explain() review.Step {
	s := review.Step{Kind: "client", Text: "change client " + c.Name}
	if c.Before == nil {
		s.Text = "add client " + c.Name
	} else if c.After == nil {
		s.Text = "remove client " + c.Name
	}
	if c.Revives {
		s.Warnings = []string{review.ReaddedClientWarning(c.Name, c.Auth)}
	}

	// AddField shows equal values once, so an added or removed client gets the same permissions on both sides.
	old, next := cmp.Or(c.Before, c.After, &Permissions{}), cmp.Or(c.After, c.Before, &Permissions{})
	formatPrefix := func(prefix string) string { return cmp.Or(prefix, "EVERY KEY") }
	s.AddField(string(c.Role), c.Fingerprint, c.Fingerprint)
	s.AddField("auth", string(c.Auth), string(c.Auth))
	if c.Role == api.Fetcher {
		s.AddField("can read", review.FetcherAccessText, review.FetcherAccessText)
	}
	login := cmp.Or(next.Login, c.Login)
	for _, row := range append(describe.Login(login), describe.LoginChange(c.Login, login)...) {
		name, value := row[0], row[1]
		s.AddField(name, value, value)
	}
	if c.After != nil {
		for _, warning := range describe.LoginWarnings(login) {
			s.Warnings = append(s.Warnings, "client "+c.Name+": "+warning)
		}
	}
	if c.hasAuthOrExpiry() {
		s.AddField("ends", describe.ClientExpiry(old.EndsAt), describe.ClientExpiry(next.EndsAt))
	}
	s.AddField("prefixes", wire.JoinFunc(old.Prefixes, formatPrefix), wire.JoinFunc(next.Prefixes, formatPrefix))
	s.AddField("verbs", wire.VerbSet(old.Verbs).String(), wire.VerbSet(next.Verbs).String())
	for _, keys := range limitKeys(old, next) {
		s.AddField("limit on "+keys, wire.FormatLimitTerms(old.Limit(keys)), wire.FormatLimitTerms(next.Limit(keys)))
	}
	return s
}

// hasAuthOrExpiry reports whether the client uses a token or a login, or has an expiry before or after the change.
func (c *ClientChange) hasAuthOrExpiry() bool {
	hasExpiry := func(r *Permissions) bool { return r != nil && r.EndsAt != nil }
	return c.Auth != api.AuthKey || hasExpiry(c.Before) || hasExpiry(c.After)
}

// Validate returns an error if the change has no effect, or cannot be expressed as one valid API request.
func (c *ClientChange) Validate() error {
	for _, r := range []*Permissions{c.Before, c.After} {
		switch {
		case r == nil:
		case len(r.Prefixes) > fsm.MaxClientPrefixes || len(r.Limits) > fsm.MaxUseLimits:
			return fmt.Errorf("a client can have at most %d prefixes and %d limits",
				fsm.MaxClientPrefixes, fsm.MaxUseLimits)
		case slices.ContainsFunc(r.Prefixes, func(p string) bool { return len(p) > fsm.MaxKeyNameLen }):
			return fmt.Errorf("a prefix of client %.63q would have more than %d characters", c.Name, fsm.MaxKeyNameLen)
		case r.EndsAt != nil && !r.EndsAt.Equal(r.EndsAt.Truncate(time.Millisecond)):
			return errors.New("a client's expiry time must be in whole milliseconds")
		}
	}
	if c.Before.Equal(c.After) {
		return fmt.Errorf("malformed plan: the step changes nothing for client %.63q", c.Name)
	}
	changesLogin := c.After != nil && c.After.Login != nil
	// A new binding requires an existing client, and may differ only in ways that an api.LoginChange can express.
	invalidLoginChange := changesLogin && (c.Before == nil || c.LoginChange() == nil)
	misplacedLogin := c.Before != nil && c.Before.Login != nil // the current binding belongs in c.Login
	if invalidLoginChange || misplacedLogin {
		return fmt.Errorf("client %.63q: only the issuer's keys and the session length of an existing login "+
			"can be changed", c.Name)
	}
	return c.checkCredential()
}

// LoginChange returns the change that turns the current binding, c.Login, into c.After.Login. It returns nil if either
// is missing, or if they differ in something that cannot be changed, such as the issuer.
func (c *ClientChange) LoginChange() *api.LoginChange {
	current := (*fsm.LoginBinding)(c.Login)
	next := (*fsm.LoginBinding)(orEmpty(c.After).Login)
	return (*api.LoginChange)(current.ChangeTo(next))
}

func sameLogin(a, b *api.LoginBinding) bool {
	return (*fsm.LoginBinding)(a).Equal((*fsm.LoginBinding)(b))
}

// checkCredential verifies that the client has exactly one kind of credential: a key, a token or a login. If the client
// is added with a public key or a login, Fingerprint must match that credential.
func (c *ClientChange) checkCredential() error {
	isAdded := c.Before == nil
	isLogin := c.Auth == api.AuthLogin
	hasBinding := c.Login != nil
	// A client has a binding if and only if it is a login. A new login's fingerprint must be that of its binding.
	if isLogin != hasBinding || (isLogin && isAdded && !c.bindingMatchesFingerprint()) {
		return fmt.Errorf("the login settings of client %.63q do not match its fingerprint or authentication method",
			c.Name)
	}
	switch c.Auth {
	case api.AuthKey:
		// A client may be added by its fingerprint alone, unless it is an approver.
		needsKey := len(c.Public) > 0 || c.Role == api.Approver
		if isAdded && needsKey && fsm.FingerprintOf(c.Public).String() != c.Fingerprint {
			return fmt.Errorf("the public key of the new client %.63q is missing or does not match its fingerprint",
				c.Name)
		}
		return nil
	case api.AuthLogin, api.AuthToken:
		if c.Role == api.User && c.Public == nil {
			return nil
		}
	}
	return fmt.Errorf("client %.63q must authenticate with a key, token or login. "+
		"A token or login must have the role user, and cannot have a public key", c.Name)
}

func (c *ClientChange) bindingMatchesFingerprint() bool {
	return (*fsm.LoginBinding)(c.Login).Fingerprint().String() == c.Fingerprint
}

// NeedsInlineLimits reports whether the step changes several limits, or one limit together with other permissions.
func (c *ClientChange) NeedsInlineLimits() bool {
	before := orEmpty(c.Before)
	changed := len(ChangedLimits(before, cmp.Or(c.After, before)))
	return changed > 1 || (changed == 1 && !before.sameAccess(c.After))
}

// Describe implements [Terms]. Under dual control, a change that grants access needs a permit, which is a ceremony in
// which the operators approve it. A change grants access if it adds the client, extends its permissions or loosens a
// limit.
func (c *ClientChange) Describe(step *Step) (Facts, error) {
	if err := c.Validate(); err != nil {
		return Facts{}, err
	}
	facts := c.facts(step, c.Explain())
	facts.Unapproved = "removing a client or restricting its access does not wait for approvals"
	if c.After == nil { // dual control applies only to changes that grant access
		return facts, nil
	}
	loosens := func(l api.Limit) bool { return !isAtLeastAsStrict(l, c.Before.Limit(l.Keys)) }
	if c.Before == nil || c.After.Exceeds(c.Before) || slices.ContainsFunc(ChangedLimits(c.Before, c.After), loosens) {
		facts.Ceremony, facts.RequestFields = fsm.CeremonyPermit, []string{"Permit"}
		facts.Unapproved = "adding a client or extending its access waits for approvals only under dual control"
	}

	// c.later, from the embedded Sequence, lists the later steps that change the same client. If there are any, these
	// permissions are temporary. Warn if they exceed both the previous and the final ones.
	if len(c.later) == 0 {
		return facts, nil
	}
	facts.Details = append(facts.Details, "a later step changes these permissions; they remain if the plan stops first")
	last := c.later[len(c.later)-1].(*ClientChange)
	if err := last.Validate(); err != nil {
		return facts, err
	}
	if c.After.Exceeds(orEmpty(c.Before)) && c.After.Exceeds(orEmpty(last.After)) {
		facts.Warnings = append(facts.Warnings,
			"client "+c.Name+" temporarily gets extra access (a prefix, verb or later expiry) while the plan runs")
	}
	return facts, nil
}

// Matches reports whether client is the subject of the change and has exactly the expected permissions. A nil client
// matches nil permissions.
func (c *ClientChange) Matches(client *api.Client, expected *Permissions) bool {
	if client == nil || expected == nil {
		return client == nil && expected == nil
	}
	sameIdentity := client.Name == c.Name && client.Fingerprint == c.Fingerprint && client.Role == c.Role
	sameCredential := sameLogin(client.Login, cmp.Or(expected.Login, c.Login)) && client.Auth == c.Auth
	actual := &Permissions{
		Prefixes: client.Prefixes, Verbs: client.Verbs, Limits: client.Limits, EndsAt: client.EndsAt,
		Login: expected.Login, // compared above
	}
	return sameIdentity && sameCredential && expected.Equal(actual)
}

// Permissions are what a client may do, and until when. The client may apply Verbs to the keys whose names start with
// one of Prefixes. Each limit restricts how often, or during which hours, the client may use the keys that match the
// limit's Keys pattern, such as "db/*". That pattern also identifies the limit.
type Permissions struct {
	Prefixes []string    `json:"prefixes,omitempty"`
	Verbs    []api.Verb  `json:"verbs,omitempty"`
	Limits   []api.Limit `json:"limits,omitempty"`
	EndsAt   *time.Time  `json:"ends_at,omitempty"` // the expiry, in whole milliseconds; nil means none
	// Login, if set, replaces ClientChange.Login. It is valid only in ClientChange.After.
	Login *api.LoginBinding `json:"login,omitempty"`
}

// orEmpty returns r, or empty permissions if r is nil.
func orEmpty(r *Permissions) *Permissions { return cmp.Or(r, &Permissions{}) }

// Equal reports whether r and other have the same prefixes, verbs, limits, expiry and login, or are both nil.
func (r *Permissions) Equal(other *Permissions) bool {
	if r == nil || other == nil {
		return r == other
	}
	return r.sameAccess(other) && len(ChangedLimits(r, other)) == 0
}

// OverlapsLimit reports whether l applies to any key that r permits the client to use.
func (r *Permissions) OverlapsLimit(l api.Limit) bool {
	mayUseKeys := wire.VerbSet(r.Verbs)&fsm.KeyVerbs != 0
	return mayUseKeys && slices.ContainsFunc(r.Prefixes, func(prefix string) bool {
		prefixCoversLimit := strings.HasPrefix(strings.ToLower(l.Keys), strings.ToLower(prefix))
		return prefixCoversLimit || LimitCovers(l, prefix)
	})
}

// sameAccess reports whether r and other are equal apart from their limits.
func (r *Permissions) sameAccess(other *Permissions) bool {
	return wire.SameSet(r.Prefixes, other.Prefixes) && wire.VerbSet(r.Verbs) == wire.VerbSet(other.Verbs) &&
		r.SameExpiry(other) && sameLogin(r.Login, other.Login)
}

// SameExpiry reports whether r and other expire at the same time, or neither expires.
func (r *Permissions) SameExpiry(other *Permissions) bool {
	return !r.expiresAfter(other) && !other.expiresAfter(r)
}

// expiresAfter reports whether r expires later than other. Having no expiry counts as later than any time.
func (r *Permissions) expiresAfter(other *Permissions) bool {
	return other.EndsAt != nil && (r.EndsAt == nil || r.EndsAt.After(*other.EndsAt))
}

// CoversKey reports whether name starts with one of r's prefixes.
func (r *Permissions) CoversKey(name string) bool {
	return slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// Exceeds reports whether r permits a verb or key that other does not, expires later, or changes the login. It ignores
// limits.
func (r *Permissions) Exceeds(other *Permissions) bool {
	addsVerbs := wire.VerbSet(r.Verbs)&^wire.VerbSet(other.Verbs) != 0
	addsKeys := slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return !other.CoversKey(prefix) })
	changesLogin := r.Login != nil
	return addsVerbs || addsKeys || changesLogin || r.expiresAfter(other)
}

// ExceedsForKey reports whether r may permit an operation with key that other denies, taking limits into account.
func (r *Permissions) ExceedsForKey(key string, other *Permissions) bool {
	loosens := func(l api.Limit) bool { return LimitCovers(l, key) && !isAtLeastAsStrict(r.Limit(l.Keys), l) }
	onlyThisKey := &Permissions{Prefixes: []string{key}, Verbs: r.Verbs, EndsAt: r.EndsAt}
	return r.CoversKey(key) && (onlyThisKey.Exceeds(other) || slices.ContainsFunc(other.Limits, loosens))
}

// RestrictedBy returns r with only the restrictions of next applied, and none of its grants. A plan uses the result to
// withdraw access in one step, before it grants new access in another.
//
// It returns r unchanged if nodes would reject the result for having no verbs, no prefixes or too many prefixes. It
// omits a new limit that applies to none of the remaining keys, or would exceed the maximum number of limits.
func (r *Permissions) RestrictedBy(next *Permissions) *Permissions {
	commonVerbs := wire.VerbList(wire.VerbSet(r.Verbs) & wire.VerbSet(next.Verbs))
	kept := &Permissions{Verbs: commonVerbs, Limits: slices.Clone(r.Limits)}
	// Keep the prefixes that both sides cover. Of "db/" in r and "db/eu/" in next, that leaves "db/eu/".
	kept.Prefixes = sortedSet(slices.DeleteFunc(slices.Concat(r.Prefixes, next.Prefixes),
		func(prefix string) bool { return !r.CoversKey(prefix) || !next.CoversKey(prefix) }))
	if len(kept.Prefixes) == 0 || len(kept.Prefixes) > fsm.MaxClientPrefixes || len(kept.Verbs) == 0 {
		return r
	}
	kept.EndsAt = r.EndsAt
	if r.expiresAfter(next) {
		kept.EndsAt = next.EndsAt
	}
	for _, l := range next.Limits {
		i := slices.IndexFunc(kept.Limits, func(old api.Limit) bool { return old.Keys == l.Keys })
		if i >= 0 && isAtLeastAsStrict(l, kept.Limits[i]) {
			kept.Limits[i] = l
		} else if i < 0 && kept.OverlapsLimit(l) && len(kept.Limits) < fsm.MaxUseLimits {
			kept.Limits = append(kept.Limits, l)
		}
	}
	return kept
}

func sortedSet(texts []string) []string { return slices.Compact(slices.Sorted(slices.Values(texts))) }

// Limit returns the limit whose Keys field equals keys. If there is none, it returns a limit that restricts nothing.
func (r *Permissions) Limit(keys string) api.Limit {
	if i := slices.IndexFunc(r.Limits, func(l api.Limit) bool { return l.Keys == keys }); i >= 0 {
		return r.Limits[i]
	}
	return api.Limit{Keys: keys}
}

// limitKeys returns the distinct Keys fields of the limits in a and b, sorted.
func limitKeys(a, b *Permissions) (keys []string) {
	for _, l := range slices.Concat(a.Limits, b.Limits) {
		keys = append(keys, l.Keys)
	}
	return sortedSet(keys)
}

// ChangedLimits returns the new value of each limit that differs. A removed limit has only its Keys field set.
func ChangedLimits(before, after *Permissions) (changed []api.Limit) {
	for _, keys := range limitKeys(before, after) {
		old, next := before.Limit(keys), after.Limit(keys)
		if !isAtLeastAsStrict(old, next) || !isAtLeastAsStrict(next, old) {
			changed = append(changed, next)
		}
	}
	return changed
}

// LimitCovers reports whether l applies to the named key.
func LimitCovers(l api.Limit, key string) bool { return (&fsm.UseLimit{Keys: l.Keys}).Covers(key) }

// isAtLeastAsStrict reports whether l is known to be at least as strict as other. Limits with different periods or
// different hours are not comparable, so the result for them is false.
func isAtLeastAsStrict(l, other api.Limit) bool {
	noMoreUses := l.Count != 0 && l.Count <= other.Count && l.PerSeconds == other.PerSeconds
	if other.Count != 0 && !noMoreUses {
		return false
	}
	return other.Hours == nil || (l.Hours != nil && l.Hours.String() == other.Hours.String())
}
