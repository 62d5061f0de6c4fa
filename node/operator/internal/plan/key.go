package plan

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// NoClient is a fingerprint that no client has. Making it a key's only client denies access to everyone. An empty
// list cannot express that, because it means that the key is not restricted to specific clients.
// A plan uses NoClient to block a key temporarily while both its approval rule and its clients change.
var NoClient = strings.Repeat("f", 64)

// KeyChange is the step that creates a key, or changes its labels, rotation schedule, clients or options. Before and
// After each hold all settings of the key, in the form of the request that would create it.
type KeyChange struct {
	Sequence                       // the step's position in the plan
	Before   *api.KeyCreateRequest `json:"before,omitempty"` // nil if the key is created
	After    api.KeyCreateRequest  `json:"after"`
	Rotated  time.Time             `json:"rotated,omitzero"` // when the newest version was created
	Tokens   []string              `json:"tokens,omitempty"` // new clients that use tokens; only for a warning
	Rule     api.KeyRule           `json:"rule,omitzero"`    // the key's current approval rule
}

func (c *KeyChange) Subject() string { return "key " + c.After.Name }

// ChangesPolicy reports whether an existing key's clients or options change, which requires a ceremony.
func (c *KeyChange) ChangesPolicy() bool {
	if c.Before == nil {
		return false
	}
	return c.Before.KeyOptions != c.After.KeyOptions || !slices.Equal(c.Before.Clients, c.After.Clients)
}

// SetsSchedule reports whether the key gets a rotation schedule, or another interval. That needs a permit if the key
// has an approval rule.
func (c *KeyChange) SetsSchedule() bool {
	interval := c.After.RotateEverySeconds
	return interval != 0 && (c.Before == nil || c.Before.RotateEverySeconds != interval)
}

// ScheduleRequest returns the API request that sets or removes the key's rotation schedule.
func (c *KeyChange) ScheduleRequest() api.KeyScheduleRequest {
	return api.KeyScheduleRequest{Key: c.After.Name, RotateEverySeconds: c.After.RotateEverySeconds}
}

// Explain implements [Change]. It describes a change that is not yet part of a plan, and so assumes that the plan's
// deadline will be in 24 hours.
func (c *KeyChange) Explain() review.Step { return c.explain(time.Now().Add(24 * time.Hour)) }

// explain describes the change for review. deadline is that of the plan. If a new schedule makes a rotation due before
// then, the rotation is reported in the result's Final field, which describes what cannot be undone.
func (c *KeyChange) explain(deadline time.Time) review.Step {
	s := review.Step{Kind: "key", Text: "change key " + c.After.Name}
	old, next := cmp.Or(c.Before, &c.After), &c.After
	if c.Before == nil {
		s.Text = fmt.Sprintf("create key %s (%s, for %s)", next.Name, next.Type, EffectiveUsage(next))
	}
	before, after, defaults := keySettings(old), keySettings(next), keySettings(new(api.KeyCreateRequest))
	for _, name := range slices.Sorted(maps.Keys(after)) {
		isCustomOnNewKey := c.Before == nil && after[name] != defaults[name]
		if before[name] != after[name] || isCustomOnNewKey {
			s.AddField(name, before[name], after[name])
		}
	}
	interval := time.Duration(next.RotateEverySeconds) * time.Second
	if interval != 0 && old.RotateEverySeconds != next.RotateEverySeconds {
		due := c.Rotated.Add(interval)
		if due.Before(time.Now()) {
			s.Final = fmt.Sprintf("key %s becomes due for rotation immediately", next.Name)
		} else if due.Before(deadline) {
			s.Final = fmt.Sprintf("key %s becomes due for rotation at %s", next.Name, words.Time(due))
		}
	}
	if (c.ChangesPolicy() || c.SetsSchedule()) && c.Rule.Approvals > 0 {
		s.Details = append(s.Details, "needs the approval of "+describe.RuleFromWire(c.Rule).String())
	}
	for _, name := range c.Tokens {
		s.Warnings = append(s.Warnings,
			api.OneLine(fmt.Sprintf("key %s: client %.63s %s", c.After.Name, name, describe.TokenClientWarning)))
	}
	return s
}

// keySettings returns the display text of each of a key's settings, by the setting's name.
func keySettings(k *api.KeyCreateRequest) map[string]string {
	texts := k.KeyOptions.Texts()
	texts["clients"] = cmp.Or(strings.Join(k.Clients, ", "), "any")
	texts["legacy"] = fmt.Sprint(k.Legacy)
	texts["labels"] = wire.JoinFunc(slices.Sorted(maps.Keys(k.Labels)),
		func(name string) string { return fmt.Sprintf("%s=%q", name, k.Labels[name]) })
	texts["rotate-every"] = ""
	if k.RotateEverySeconds != 0 {
		texts["rotate-every"] = describe.Seconds(k.RotateEverySeconds)
	}
	return texts
}

// EffectiveUsage returns the operations that a key permits: those in k.Usage, or else the default for its type.
func EffectiveUsage(k *api.KeyCreateRequest) fsm.Verbs {
	return cmp.Or(wire.VerbSet(k.Usage), fsm.DefaultUsage(hsm.KeyType(k.Type)))
}

// Describe implements [Terms]. It validates the change, and adds to its description how the step is approved.
func (c *KeyChange) Describe(step *Step) (Facts, error) {
	facts := c.facts(step, c.explain(step.Plan.Doc.Deadline))
	old, next := cmp.Or(c.Before, &c.After), &c.After
	sameKey := old.Name == next.Name && old.Type == next.Type
	sameOperations := EffectiveUsage(old) == EffectiveUsage(next) && old.Legacy == next.Legacy
	if !sameKey || !sameOperations {
		return facts, errors.New("the name, type, usage and legacy permission of a key cannot change; " +
			"create a new key instead")
	}
	switch {
	case c.ChangesPolicy():
		facts.Ceremony = fsm.CeremonyKeyPolicy
		facts.RequestFields = []string{"KeyPolicy"} // the optional fields that the ceremony request may have
		facts.Approvers = ClientApprovers(c.Rule)
	case c.SetsSchedule() && c.Rule.Approvals > 0:
		facts.Ceremony, facts.RequestFields = fsm.CeremonyPermit, []string{"Permit"}
		facts.Approvers = ClientApprovers(c.Rule)
	default:
		facts.Unapproved = "creating a key, or changing its labels or schedule, does not wait for approvals"
	}
	if slices.Equal(next.Clients, []string{NoClient}) {
		facts.Pauses = fmt.Sprintf("nobody can use key %s until it has its new rule and clients", next.Name)
	}
	return facts, nil
}

// Request returns the API request that changes the key's clients and options. c.Before must not be nil.
func (c *KeyChange) Request(terms api.CeremonyTerms) api.KeySetRequest {
	q := api.KeySetRequest{CeremonyTerms: terms, Key: c.After.Name, Clients: c.After.Clients}
	q.AnyClient = len(q.Clients) == 0
	before, after := fsm.KeyOptions(c.Before.KeyOptions), fsm.KeyOptions(c.After.KeyOptions)
	q.KeyOptionsEdit = api.KeyOptionsEdit(before.EditTo(after))
	return q
}

// RuleChange is the step that sets or removes the approval rule of a key. A rule's approvers can be operators or
// clients. A rule that requires zero approvals stands for no rule.
type RuleChange struct {
	Sequence
	Key    string      `json:"key"`
	Before api.KeyRule `json:"before,omitzero"`
	After  api.KeyRule `json:"after,omitzero"`
}

func (c *RuleChange) Subject() string { return "key " + c.Key }

// Explain implements [Change].
func (c *RuleChange) Explain() review.Step {
	s := review.Step{Kind: "rule", Text: "set the approval rule of key " + c.Key}
	old := describe.RuleFromWire(c.Before)
	s.AddField("rule", old.String(), describe.RuleFromWire(c.After).String())
	for _, a := range c.After.Approvers {
		who := "operator " + a.Name
		if slices.Contains(c.After.Clients, a.Name) {
			who = "client " + a.Name + " (not an operator: verify the fingerprint)"
		}
		s.Details = append(s.Details, fmt.Sprintf("%s: %s", who, fsm.FingerprintOf(a.Public)))
	}
	if c.After.Approvals == 0 {
		s.Text = "remove the approval rule of key " + c.Key
		s.Warnings = []string{fmt.Sprintf("key %s can then be used without approvals", c.Key)}
	} else if c.After.Approvals == len(c.After.Approvers) {
		s.Warnings = []string{"an approval rule requires all its approvers: " +
			"if one loses their own key, nobody can use the protected key or change the rule; " +
			"consider adding an approver"}
	}
	if old.Approvals > 0 {
		s.Details = append(s.Details, fmt.Sprintf("needs the approval of %s, and cancels the key's open requests", old))
	}
	return s
}

// ClientApprovers returns the fingerprints of the approvers of a rule that are clients.
func ClientApprovers(rule api.KeyRule) (fingerprints []string) {
	for _, approver := range describe.RuleFromWire(rule).Clients {
		fingerprints = append(fingerprints, approver.Fingerprint().String())
	}
	return fingerprints
}

// Describe implements [Terms]. It rejects a rule that names an unknown operator, or that could never be satisfied.
func (c *RuleChange) Describe(step *Step) (Facts, error) {
	facts := c.facts(step, c.Explain())
	oldRule, newRule := describe.RuleFromWire(c.Before), describe.RuleFromWire(c.After)
	facts.Ceremony, facts.RequestFields = fsm.CeremonyKeyRule, []string{"Change"}
	facts.Approvers = ClientApprovers(c.Before) // the old rule's approvers must approve its replacement

	// Compare approvers by fingerprint, because the new rule may have the same name with a different key.
	oldApprovers, newApprovers := oldRule.Named(), newRule.Named() // both operators and clients
	for _, a := range oldApprovers {
		if _, stays := (fsm.OperatorSet{Operators: newApprovers}).Find(a.Fingerprint()); !stays {
			facts.Details = append(facts.Details, fmt.Sprintf("no longer an approver: %s, %s", a.Name, a.Fingerprint()))
		}
	}
	if newRule.Approvals > 0 {
		facts.Details = append(facts.Details, "own requests: "+describe.SelfApproval(newRule.ExcludesAsker))
	}

	// The rule's names are shown in the review, so each must be the name of the operator who has that key.
	for _, a := range newRule.Approvers { // only the operators
		if pinned, ok := step.Operators.Find(a.Fingerprint()); !ok || pinned.Name != a.Name {
			return facts, fmt.Errorf("invalid approver for key %.128q: no operator has the name %.63q and the key %s",
				c.Key, a.Name, a.Fingerprint())
		}
	}
	// Spare returns the number of approvers minus the approvals required. It subtracts one more if requesters cannot
	// approve their own requests and every operator is an approver.
	if surplusApprovers := newRule.Spare(newApprovers, step.Operators); surplusApprovers < 0 {
		return facts, fmt.Errorf("the approval rule %.200q has too few approvers for any operator's request; "+
			"add approvers to the rule", newRule)
	}
	return facts, nil
}

// KeyCreateRequest returns the request of a step that creates a key, and nil for other steps.
func (step *Step) KeyCreateRequest() *api.KeyCreateRequest {
	if c, ok := step.Terms.(*KeyChange); ok && c.Before == nil {
		return &c.After
	}
	return nil
}
