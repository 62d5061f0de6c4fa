package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
)

// ClientChange adds, changes or removes a client. To give a client another name, role, key, token or login, remove it
// and add it.
type ClientChange struct {
	sequence
	Name        string  `json:"name"`
	Fingerprint string  `json:"fingerprint"`
	Role        api.Who `json:"role"`
	// Public is the key of a client that is added.
	Public []byte `json:"public,omitempty"`
	// Auth and Login are as in [api.Client].
	Auth  api.ClientAuth    `json:"auth,omitempty"`
	Login *api.LoginBinding `json:"login,omitempty"`
	// Before is nil if the client is added, and After if it is removed.
	Before *Rights `json:"before,omitempty"`
	After  *Rights `json:"after,omitempty"`
}

// Rights are what a client may do, and until when. Auditors and approvers have at most an end.
type Rights struct {
	Prefixes []string    `json:"prefixes,omitempty"`
	Verbs    []api.Verb  `json:"verbs,omitempty"`
	Limits   []api.Limit `json:"limits,omitempty"`
	EndsAt   *time.Time  `json:"ends_at,omitempty"` // in whole milliseconds; nil is never
}

// Equal reports whether both allow the same in the same words, or both are nil.
func (r *Rights) Equal(other *Rights) bool {
	if r == nil || other == nil {
		return r == other
	}
	return r.sameAccess(other) && len(changedLimits(r, other)) == 0
}

// Reaches reports whether a limit covers a key that these rights allow to use. Nodes refuse any other new limit.
func (r *Rights) Reaches(l api.Limit) bool {
	return verbSet(r.Verbs)&fsm.KeyVerbs != 0 && slices.ContainsFunc(r.Prefixes, func(prefix string) bool {
		return strings.HasPrefix(l.Keys, prefix) || limitCovers(l, prefix)
	})
}

func (r *Rights) sameAccess(other *Rights) bool {
	return sameSet(r.Prefixes, other.Prefixes) && verbSet(r.Verbs) == verbSet(other.Verbs) && r.sameEnd(other)
}

func (r *Rights) sameEnd(other *Rights) bool { return !r.outlasts(other) && !other.outlasts(r) }

func (r *Rights) outlasts(other *Rights) bool {
	return other.EndsAt != nil && (r.EndsAt == nil || r.EndsAt.After(*other.EndsAt))
}

func (r *Rights) covers(name string) bool {
	return slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// exceeds reports whether r has a verb or a key that other lacks, or ends later.
func (r *Rights) exceeds(other *Rights) bool {
	return verbSet(r.Verbs)&^verbSet(other.Verbs) != 0 || r.outlasts(other) ||
		slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return !other.covers(prefix) })
}

// exceedsOn reports whether r may allow a use of a key that other refuses.
func (r *Rights) exceedsOn(key string, other *Rights) bool {
	stricter := func(l api.Limit) bool { return limitCovers(l, key) && !limitWithin(r.limit(l.Keys), l) }
	onKey := &Rights{Prefixes: []string{key}, Verbs: r.Verbs, EndsAt: r.EndsAt}
	return r.covers(key) && (onKey.exceeds(other) || slices.ContainsFunc(other.Limits, stricter))
}

// restrictedBy returns r with those changes towards next that only restrict, as far as nodes accept the result.
func (r *Rights) restrictedBy(next *Rights) *Rights {
	kept := &Rights{Verbs: verbList(verbSet(r.Verbs) & verbSet(next.Verbs)), Limits: slices.Clone(r.Limits)}
	kept.Prefixes = sortedSet(slices.DeleteFunc(slices.Concat(r.Prefixes, next.Prefixes),
		func(prefix string) bool { return !r.covers(prefix) || !next.covers(prefix) }))
	if len(kept.Prefixes) == 0 || len(kept.Prefixes) > fsm.MaxPrefixes || len(kept.Verbs) == 0 {
		return r
	}
	if kept.EndsAt = r.EndsAt; r.outlasts(next) {
		kept.EndsAt = next.EndsAt
	}
	for _, l := range next.Limits {
		i := slices.IndexFunc(kept.Limits, func(old api.Limit) bool { return old.Keys == l.Keys })
		if i >= 0 && limitWithin(l, kept.Limits[i]) {
			kept.Limits[i] = l
		} else if i < 0 && kept.Reaches(l) && len(kept.Limits) < fsm.MaxUseLimits {
			kept.Limits = append(kept.Limits, l)
		}
	}
	return kept
}

func sortedSet(texts []string) []string { return slices.Compact(slices.Sorted(slices.Values(texts))) }

// limit returns the limit on some keys, which restricts nothing if there is none.
func (r *Rights) limit(keys string) api.Limit {
	if i := slices.IndexFunc(r.Limits, func(l api.Limit) bool { return l.Keys == keys }); i >= 0 {
		return r.Limits[i]
	}
	return api.Limit{Keys: keys}
}

func limitKeys(a, b *Rights) (keys []string) {
	for _, l := range slices.Concat(a.Limits, b.Limits) {
		keys = append(keys, l.Keys)
	}
	return sortedSet(keys)
}

// changedLimits returns the new value of each limit that differs.
func changedLimits(before, after *Rights) (changed []api.Limit) {
	for _, keys := range limitKeys(before, after) {
		if old, next := before.limit(keys), after.limit(keys); !limitWithin(old, next) || !limitWithin(next, old) {
			changed = append(changed, next)
		}
	}
	return changed
}

func restricts(l api.Limit) bool { return l.Count != 0 || l.Hours != nil }

func limitCovers(l api.Limit, key string) bool { return (&fsm.UseLimit{Keys: l.Keys}).Covers(key) }

// limitWithin reports whether l is at least as strict as other. Different periods or hours are not compared.
func limitWithin(l, other api.Limit) bool {
	return (other.Count == 0 || l.Count != 0 && l.Count <= other.Count && l.PerSeconds == other.PerSeconds) &&
		(other.Hours == nil || l.Hours != nil && l.Hours.String() == other.Hours.String())
}

func (c *ClientChange) subject() string { return "client " + c.Fingerprint }

// Explain implements [Change].
func (c *ClientChange) Explain() PlanStep {
	s := PlanStep{Kind: "client", Text: "change client " + c.Name}
	if c.Before == nil {
		s.Text = "add client " + c.Name
	} else if c.After == nil {
		s.Text = "remove client " + c.Name
	}
	old, next := cmp.Or(c.Before, c.After, &Rights{}), cmp.Or(c.After, c.Before, &Rights{})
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
func (c *ClientChange) hasAuthOrEnd() bool {
	return c.Auth != api.AuthKey || c.Before != nil && c.Before.EndsAt != nil || c.After != nil && c.After.EndsAt != nil
}

// check refuses terms that are not those of one request.
func (c *ClientChange) check() error {
	for _, r := range []*Rights{c.Before, c.After} {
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
func (c *ClientChange) isCombined() bool {
	before := cmp.Or(c.Before, &Rights{})
	n := len(changedLimits(before, cmp.Or(c.After, before)))
	return n > 1 || n == 1 && !before.sameAccess(c.After)
}

func (c *ClientChange) describe(at *planned) (stepFacts, error) {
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
	last := c.later[len(c.later)-1].(*ClientChange)
	if err := last.check(); err != nil {
		return facts, err
	}
	if c.After.exceeds(cmp.Or(c.Before, &Rights{})) && c.After.exceeds(cmp.Or(last.After, &Rights{})) {
		facts.warnings = []string{"client " + c.Name + " first gets a prefix, verb or end that it does not keep"}
	}
	return facts, nil
}

// present returns the client with the key of the change, or nil.
func (c *ClientChange) present(ctx context.Context, v *planView) (*api.Client, error) {
	clients, err := cached(ctx, v, &v.knownClients, func(ctx context.Context) (map[string]*api.Client, error) {
		list, err := v.op.client.ClientList(ctx)
		clients := map[string]*api.Client{}
		for _, client := range list.Clients {
			clients[client.Fingerprint] = &client
		}
		return clients, err
	})
	return clients[c.Fingerprint], err
}

// matches reports whether a client is that of the change and has these rights, or whether both are nil.
// A login's fingerprint covers its binding.
func (c *ClientChange) matches(client *api.Client, r *Rights) bool {
	if client == nil {
		return r == nil
	}
	return client.Name == c.Name && client.Fingerprint == c.Fingerprint && client.Role == c.Role &&
		client.Auth == c.Auth && r.Equal(&Rights{client.Prefixes, client.Verbs, client.Limits, client.EndsAt})
}

func (c *ClientChange) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	client, err := c.present(ctx, v)
	isResult := func(s Change) bool { return s.(*ClientChange).matches(client, s.(*ClientChange).After) }
	return err == nil && (isResult(c) || slices.ContainsFunc(c.later, isResult)), err
}

func (c *ClientChange) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	if time.Now().After(r.viewsExpire) {
		r.forget()
	}
	switch client, err := c.present(ctx, r.viewOf("")); {
	case err != nil || c.matches(client, c.After):
		return none, err
	case !c.matches(client, c.Before):
		return none, at.changedMeanwhile("client " + c.Name)
	}
	return none, c.send(ctx, r.op)
}

func (c *ClientChange) send(ctx context.Context, op *Operator) (err error) {
	who := c.Fingerprint
	if c.After == nil {
		_, err = op.client.ClientRemove(ctx, api.ClientRemoveRequest{Client: who})
	} else if c.Before == nil {
		q := api.ClientAddRequest{
			Name: c.Name, Public: c.Public, Role: c.Role, Prefixes: c.After.Prefixes, Verbs: c.After.Verbs,
			Limits: c.After.Limits, Auth: c.Auth, Login: c.Login, EndsAt: c.After.EndsAt,
		}
		if c.Auth == api.AuthToken {
			q.Fingerprint = who
		}
		_, err = SendGuarded(ctx, op, op.client.ClientAdd, q)
	} else if limits := changedLimits(c.Before, c.After); len(limits) == 0 || c.isCombined() {
		q := api.ClientSetRequest{Client: who, Prefixes: c.After.Prefixes, Verbs: c.After.Verbs, Limits: limits}
		if !c.Before.sameEnd(c.After) {
			q.EndsAt, q.Forever = c.After.EndsAt, c.After.EndsAt == nil
		}
		_, err = SendGuarded(ctx, op, op.client.ClientSet, q)
	} else if l := limits[0]; restricts(l) {
		_, err = SendGuarded(ctx, op, op.client.ClientLimit, api.ClientLimitRequest{Client: who, Limit: l})
	} else {
		_, err = SendGuarded(ctx, op, op.client.ClientUnlimit, api.ClientUnlimitRequest{Client: who, Keys: l.Keys})
	}
	return err
}

func (c *ClientChange) permits(_ *planRun, _ *planned, o *fsm.Open) error {
	if !c.matches(clientOf(o.Permit.Client), c.After) || !c.matches(clientOf(o.Permit.Before), c.Before) {
		return fmt.Errorf("it permits to %s, with other terms than the step", api.OneLine(o.Permit.String()))
	}
	for _, r := range []*fsm.ClientRights{o.Permit.Client, o.Permit.Before} {
		if r != nil && r.ValidFor != 0 {
			return errors.New("it gives the client a duration, which no step does")
		}
	}
	return nil
}

func clientOf(r *fsm.ClientRights) *api.Client {
	if r == nil {
		return nil
	}
	client := &api.Client{Name: r.Name, Fingerprint: r.Fingerprint.String(), Role: api.Who(r.Role)}
	client.Prefixes, client.Verbs = r.Prefixes, verbList(r.Verbs)
	if client.Auth = api.ClientAuth(r.Auth); r.Ends != 0 {
		client.EndsAt = new(time.UnixMilli(r.Ends))
	}
	for _, l := range r.Limits {
		client.Limits = append(client.Limits, limitOf(l))
	}
	return client
}
