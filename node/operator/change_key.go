package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// KeyChange creates a key, or changes its labels, schedule, clients or copies.
type KeyChange struct {
	sequence
	// Before is nil if the key is created.
	Before *api.KeyCreateRequest `json:"before,omitempty"`
	After  api.KeyCreateRequest  `json:"after"`
	// Rotated is when the newest version was made. A schedule counts from then.
	Rotated time.Time `json:"rotated,omitzero"`
	// Tokens are the names of those of its new clients that are tokens. They only add a warning, and are not verified.
	Tokens []string `json:"tokens,omitempty"`
	// Rule is the key's present rule. Its approvers must agree to other clients or copies.
	Rule api.KeyRule `json:"rule,omitzero"`
}

func (c *KeyChange) subject() string { return "key " + c.After.Name }

func (c *KeyChange) changesPolicy() bool {
	return c.Before != nil && (c.Before.Copies != c.After.Copies || !slices.Equal(c.Before.Clients, c.After.Clients))
}

// Explain implements [Change]. It marks a rotation as final that falls due within a day.
func (c *KeyChange) Explain() PlanStep { return c.explain(time.Now().Add(24 * time.Hour)) }

func (c *KeyChange) explain(deadline time.Time) PlanStep {
	s, old, next := PlanStep{Kind: "key", Text: "change key " + c.After.Name}, cmp.Or(c.Before, &c.After), &c.After
	if c.Before == nil {
		s.Text = fmt.Sprintf("create key %s (%s, for %s)", next.Name, next.Type, usageOf(next))
	}
	before, after := keySettings(old), keySettings(next)
	for _, name := range slices.Sorted(maps.Keys(after)) {
		if before[name] != after[name] || c.Before == nil && after[name] != defaultKeySettings[name] {
			s.field(name, before[name], after[name])
		}
	}
	every := time.Duration(next.RotateEverySeconds) * time.Second
	if due := c.Rotated.Add(every); every != 0 && old.RotateEverySeconds != next.RotateEverySeconds {
		if due.Before(time.Now()) {
			s.Final = fmt.Sprintf("a rotation of key %s falls due at once", next.Name)
		} else if due.Before(deadline) {
			s.Final = fmt.Sprintf("a rotation of key %s falls due at %s", next.Name, words.Time(due))
		}
	}
	if c.changesPolicy() && c.Rule.Approvals > 0 {
		s.Details = append(s.Details, "needs the approval of "+describe.RuleFromWire(c.Rule).String())
	}
	for _, name := range c.Tokens {
		s.Warnings = append(s.Warnings,
			api.OneLine(fmt.Sprintf("key %s: client %.63s %s", c.After.Name, name, describe.NamedToken)))
	}
	return s
}

var defaultKeySettings = map[string]string{
	"clients": "any", "copies": "as in the policy", "labels": "", "legacy": "false", "rotate-every": "",
}

func keySettings(k *api.KeyCreateRequest) map[string]string {
	texts := maps.Clone(defaultKeySettings)
	texts["clients"], texts["legacy"] = cmp.Or(strings.Join(k.Clients, ", "), texts["clients"]), fmt.Sprint(k.Legacy)
	texts["labels"] = listOf(slices.Sorted(maps.Keys(k.Labels)),
		func(name string) string { return fmt.Sprintf("%s=%q", name, k.Labels[name]) })
	if k.Copies != 0 {
		texts["copies"] = fmt.Sprint(k.Copies)
	}
	if k.RotateEverySeconds != 0 {
		texts["rotate-every"] = describe.Seconds(k.RotateEverySeconds)
	}
	return texts
}

func usageOf(k *api.KeyCreateRequest) fsm.Verbs {
	return cmp.Or(verbSet(k.Usage), fsm.DefaultUsage(hsm.KeyType(k.Type)))
}

func (c *KeyChange) describe(at *planned) (stepFacts, error) {
	facts, old, next := c.facts(at, c.explain(at.plan.doc.Deadline)), cmp.Or(c.Before, &c.After), &c.After
	if old.Name != next.Name || old.Type != next.Type || usageOf(old) != usageOf(next) || old.Legacy != next.Legacy {
		return facts, errors.New("the name, type, usage and legacy permission of a key cannot change")
	}
	if c.changesPolicy() {
		facts.ceremony, facts.fields, facts.approvers = fsm.CeremonyKeyPolicy, []string{"KeyPolicy"}, clientsIn(c.Rule)
	}
	if slices.Equal(next.Clients, []string{noClient}) {
		facts.pauses = fmt.Sprintf("nobody can use key %s until it has its new rule and clients", next.Name)
	}
	return facts, nil
}

func (c *KeyChange) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	key, err := v.showKey(ctx, at)
	switch {
	case v.isHidden(err): // the caller is an approver under an earlier or a later rule
		return slices.ContainsFunc(c.later, func(s Change) bool { _, ok := s.(*RuleChange); return ok }), nil
	case errors.Is(err, &api.Error{Code: api.CodeNotFound}):
		return false, nil
	case err != nil:
		return false, err
	}
	isResult := func(s Change) bool { k, ok := s.(*KeyChange); return ok && keyMatches(key, &c.After, &k.After) }
	switch {
	case !isResult(c) && !slices.ContainsFunc(c.later, isResult):
		return false, nil
	case c.Before == nil || c.Before.Copies == c.After.Copies:
		return true, nil
	case c.After.Copies != 0:
		return key.Copies == c.After.Copies, nil
	case !v.isOperator:
		return key.Copies != c.Before.Copies, nil
	}
	policy, err := cached(ctx, v, &v.knownPolicy, v.op.client.PolicyShow)
	return key.Copies == policy.Copies, err // nodes report the policy's copies for a key that sets none
}

// isHidden reports whether an approver was refused a key because the key's rule does not name them.
func (v *planView) isHidden(err error) bool {
	said, ok := errors.AsType[*api.Error](err)
	return ok && !v.isOperator &&
		slices.Contains([]api.Code{api.CodeForbidden, api.CodeNotAllowed, api.CodeNotFound}, said.Code)
}

// keyMatches reports whether each setting of a key, except for its copies, is that of a or of b.
func keyMatches(key api.Key, a, b *api.KeyCreateRequest) bool {
	return key.Type == a.Type && verbSet(key.Usage) == usageOf(a) && key.Legacy == a.Legacy &&
		(slices.Equal(key.Clients, a.Clients) || slices.Equal(key.Clients, b.Clients)) &&
		(maps.Equal(key.Labels, a.Labels) || maps.Equal(key.Labels, b.Labels)) &&
		(key.RotateEverySeconds == a.RotateEverySeconds || key.RotateEverySeconds == b.RotateEverySeconds)
}

func (c *KeyChange) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, err error) {
	remote, next := r.op.client, c.After
	if c.Before == nil {
		if err = r.createKey(ctx); !errors.Is(err, &api.Error{Code: api.CodeExists}) {
			return none, err
		}
	}
	key, err := remote.KeyShow(ctx, api.KeyQuery{Key: next.Name})
	if err != nil || !keyMatches(key, cmp.Or(c.Before, &next), &next) {
		return none, cmp.Or(err, at.changedMeanwhile(c.subject()))
	}
	if !maps.Equal(key.Labels, next.Labels) {
		_, err = remote.KeyLabels(ctx, api.KeyLabelsRequest{Key: next.Name, Labels: next.Labels})
	}
	if every := next.RotateEverySeconds; err == nil && key.RotateEverySeconds != every {
		_, err = remote.KeySchedule(ctx, api.KeyScheduleRequest{Key: next.Name, RotateEverySeconds: every})
	}
	if err != nil || !c.changesPolicy() {
		return none, err
	}
	return r.op.SetKeyPolicy(ctx, c.request(at))
}

func (c *KeyChange) request(at *planned) api.KeySetRequest {
	q := api.KeySetRequest{CeremonyTerms: at.ceremonyTerms(), Key: c.After.Name, Clients: c.After.Clients}
	if q.AnyClient = len(q.Clients) == 0; c.Before.Copies != c.After.Copies {
		q.Copies = &c.After.Copies
	}
	return q
}

func (c *KeyChange) permits(_ *planRun, at *planned, o *fsm.Open) error {
	before := listOf(o.KeyPolicy.Before.Clients, dkek.Fingerprint.String)
	return cmp.Or(checkPolicyChange(o, c.request(at)), checkPresentRule(o, c.Rule),
		checkEqual("list of present clients", before, strings.Join(c.Before.Clients, "; ")))
}

// RuleChange sets or removes the approval rule of a key. A rule with 0 approvals is none.
type RuleChange struct {
	sequence
	Key    string      `json:"key"`
	Before api.KeyRule `json:"before,omitzero"`
	After  api.KeyRule `json:"after,omitzero"`
}

func (c *RuleChange) subject() string { return "key " + c.Key }

// Explain implements [Change].
func (c *RuleChange) Explain() PlanStep {
	s, old := PlanStep{Kind: "rule", Text: "set the rule of key " + c.Key}, describe.RuleFromWire(c.Before)
	s.field("rule", old.String(), describe.RuleFromWire(c.After).String())
	for _, a := range c.After.Approvers {
		who := "operator " + a.Name
		if slices.Contains(c.After.Clients, a.Name) {
			who = "client " + a.Name + " (no operator: compare the fingerprint)"
		}
		s.Details = append(s.Details, fmt.Sprintf("%s: %s", who, fsm.FingerprintOf(a.Public)))
	}
	if c.After.Approvals == 0 {
		s.Text = "remove the rule of key " + c.Key
		s.Warnings = []string{fmt.Sprintf("key %s can then be used without approvals", c.Key)}
	} else if c.After.Approvals == len(c.After.Approvers) {
		s.Warnings = []string{"a rule needs all its approvers: if one loses their key, nobody can use or change it"}
	}
	if old.Approvals > 0 {
		s.Details = append(s.Details, fmt.Sprintf("needs the approval of %s, and ends the key's open requests", old))
	}
	return s
}

// clientsIn returns the fingerprints of the approvers of a rule that are clients.
func clientsIn(rule api.KeyRule) (fingerprints []string) {
	for _, approver := range describe.RuleFromWire(rule).Clients {
		fingerprints = append(fingerprints, approver.Fingerprint().String())
	}
	return fingerprints
}

func (c *RuleChange) describe(at *planned) (stepFacts, error) {
	facts, rule := c.facts(at, c.Explain()), describe.RuleFromWire(c.After)
	facts.ceremony, facts.fields, facts.approvers = fsm.CeremonyKeyRule, []string{"Change"}, clientsIn(c.Before)
	for _, a := range describe.RuleFromWire(c.Before).Named() { // a name may stay and get another key
		if _, stays := (fsm.OperatorSet{Operators: rule.Named()}).Find(a.Fingerprint()); !stays {
			facts.details = append(facts.details, fmt.Sprintf("no longer an approver: %s, %s", a.Name, a.Fingerprint()))
		}
	}
	if rule.Approvals > 0 {
		facts.details = append(facts.details, "own requests: "+describe.OwnRequest(rule.ExcludesAsker))
	}
	for _, a := range rule.Approvers {
		if pinned, ok := at.operators.Find(a.Fingerprint()); !ok || pinned.Name != a.Name {
			return facts, fmt.Errorf("no operator has the name %.63q and the key %s", a.Name, a.Fingerprint())
		}
	}
	if rule.Spare(rule.Named(), at.operators) < 0 {
		return facts, fmt.Errorf("no operator could get the approval of %.200q", rule)
	}
	return facts, nil
}

func (c *RuleChange) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	rule, err := v.op.presentRule(ctx, c.Key)
	if err == nil && !v.isOperator && rule.Approvals == 0 { // an approver sees only the rules that name them
		return true, nil
	}
	return err == nil && rule.Equal(describe.RuleFromWire(c.After)), err
}

func (c *RuleChange) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	// The approvers of a rule may end an earlier try at any moment without the author. So that is looked up first.
	if signed, err := readRecord[signedStep](r.journal, at.record()); err == nil && signed.Ceremony != "" {
		earlier, err := r.op.client.CeremonyShow(ctx, api.CeremonyQuery{ID: signed.Ceremony})
		if err == nil && earlier.State == api.CeremonyOpen {
			return r.op.approveOwn(ctx, earlier)
		}
	}
	switch rule, err := r.op.presentRule(ctx, c.Key); {
	case err != nil || rule.Equal(describe.RuleFromWire(c.After)):
		return none, err
	case !rule.Equal(describe.RuleFromWire(c.Before)):
		return none, at.changedMeanwhile("the rule of key " + c.Key)
	}
	q := api.KeyRuleRequest{
		CeremonyTerms: at.ceremonyTerms(), Key: c.Key, Approvals: c.After.Approvals,
		ExcludesAsker: c.After.ExcludesAsker,
	}
	for _, a := range c.After.Approvers {
		q.Approvers = append(q.Approvers, a.Name+"="+fsm.FingerprintOf(a.Public).String())
	}
	return r.op.SetKeyRule(ctx, q)
}

func (c *RuleChange) permits(_ *planRun, _ *planned, o *fsm.Open) error {
	if o.Change.Name != c.Key || !sameRule(o.Change.Rule, describe.RuleFromWire(c.After)) {
		return fmt.Errorf("it sets another rule than the step: %.200q for key %.128q", o.Change.Rule, o.Change.Name)
	}
	return checkPresentRule(o, c.Before)
}

// checkPresentRule checks that an Open names the rule that the review has shown. One that the same plan sets has no
// number yet.
func checkPresentRule(o *fsm.Open, shown api.KeyRule) error {
	named := cmp.Or(o.Rule, &fsm.RuleRef{})
	if named.Approvals != shown.Approvals || named.Number != cmp.Or(shown.Number, named.Number) {
		return errors.New("the key has another rule than the step shows")
	}
	return nil
}
