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
	"github.com/keycustodian/keycustodian/node/api"
)

// ClientChange adds, changes or removes a client. To give a client another name, role or key, remove it and add it.
type ClientChange struct {
	sequence
	Name        string  `json:"name"`
	Fingerprint string  `json:"fingerprint"`
	Role        api.Who `json:"role"`
	// Public is the key of a client that is added.
	Public []byte `json:"public,omitempty"`
	// Before is nil if the client is added, and After if it is removed.
	Before *Rights `json:"before,omitempty"`
	After  *Rights `json:"after,omitempty"`
}

// Rights are what a client may do. They are empty for auditors and approvers.
type Rights struct {
	Prefixes []string    `json:"prefixes,omitempty"`
	Verbs    []api.Verb  `json:"verbs,omitempty"`
	Limits   []api.Limit `json:"limits,omitempty"`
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
	return sameSet(r.Prefixes, other.Prefixes) && verbSet(r.Verbs) == verbSet(other.Verbs)
}

func (r *Rights) covers(name string) bool {
	return slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
}

// exceeds reports whether r has a verb or a key that other lacks.
func (r *Rights) exceeds(other *Rights) bool {
	return verbSet(r.Verbs)&^verbSet(other.Verbs) != 0 ||
		slices.ContainsFunc(r.Prefixes, func(prefix string) bool { return !other.covers(prefix) })
}

// shared returns the prefixes and verbs that both have, or nil if that allows nothing.
func (r *Rights) shared(other *Rights) *Rights {
	both := &Rights{Verbs: verbList(verbSet(r.Verbs) & verbSet(other.Verbs))}
	both.Prefixes = slices.DeleteFunc(slices.Concat(r.Prefixes, other.Prefixes),
		func(prefix string) bool { return !r.covers(prefix) || !other.covers(prefix) })
	if both.Prefixes = sortedSet(both.Prefixes); len(both.Prefixes) == 0 || len(both.Verbs) == 0 {
		return nil
	}
	return both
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
	s.field("prefixes", listOf(old.Prefixes, prefix), listOf(next.Prefixes, prefix))
	s.field("verbs", verbSet(old.Verbs).String(), verbSet(next.Verbs).String())
	for _, keys := range limitKeys(old, next) {
		s.field("limit on "+keys, terms(old.limit(keys)), terms(next.limit(keys)))
	}
	return s
}

// check refuses terms that are not those of one request.
func (c *ClientChange) check() error {
	for _, r := range []*Rights{c.Before, c.After} {
		if r != nil && (len(r.Prefixes) > fsm.MaxPrefixes || len(r.Limits) > fsm.MaxUseLimits) {
			return fmt.Errorf("a client has at most %d prefixes and %d limits", fsm.MaxPrefixes, fsm.MaxUseLimits)
		} else if r != nil && slices.ContainsFunc(r.Prefixes, func(p string) bool { return len(p) > fsm.MaxName }) {
			return fmt.Errorf("a prefix of client %.63q would have more than %d characters", c.Name, fsm.MaxName)
		}
	}
	switch {
	case c.Before.Equal(c.After):
		return errors.New("it changes nothing")
	case c.Before == nil && (fsm.FingerprintOf(c.Public).String() != c.Fingerprint || len(c.After.Limits) > 0):
		return errors.New("a client is added with its own public key, and without limits")
	case c.Before != nil && c.After != nil:
		if n := len(changedLimits(c.Before, c.After)); n > 1 || n == 1 && !c.Before.sameAccess(c.After) {
			return errors.New("a step changes either one limit, or the prefixes and verbs")
		}
	}
	return nil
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
		facts.warnings = []string{fmt.Sprintf("client %s first gets a prefix or verb that it does not keep", c.Name)}
	}
	if c.Before != nil && last.After != nil {
		if kept := c.Before.shared(last.After); kept != nil && kept.exceeds(c.After) {
			facts.pauses = fmt.Sprintf("client %s loses rights until its last step is approved and done", c.Name)
		}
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
func (c *ClientChange) matches(client *api.Client, r *Rights) bool {
	if client == nil {
		return r == nil
	}
	return client.Name == c.Name && client.Fingerprint == c.Fingerprint && client.Role == c.Role &&
		r.Equal(&Rights{client.Prefixes, client.Verbs, client.Limits})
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
		_, err = SendGuarded(ctx, op, op.client.ClientAdd, api.ClientAddRequest{
			Name: c.Name, Public: c.Public, Role: c.Role, Prefixes: c.After.Prefixes, Verbs: c.After.Verbs,
		})
	} else if limits := changedLimits(c.Before, c.After); len(limits) == 0 {
		_, err = SendGuarded(ctx, op, op.client.ClientSet,
			api.ClientSetRequest{Client: who, Prefixes: c.After.Prefixes, Verbs: c.After.Verbs})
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
	return nil
}

func clientOf(r *fsm.ClientRights) *api.Client {
	if r == nil {
		return nil
	}
	client := &api.Client{Name: r.Name, Fingerprint: r.Fingerprint.String(), Role: api.Who(r.Role)}
	client.Prefixes, client.Verbs = r.Prefixes, verbList(r.Verbs)
	for _, l := range r.Limits {
		client.Limits = append(client.Limits, limitOf(l))
	}
	return client
}
