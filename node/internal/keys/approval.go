package keys

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Asking says how approvals are asked for, if a key's rule demands them.
type Asking struct {
	Reason  string        // for the approvers
	Expires time.Duration // how long the ceremony is open; 0 is an hour
	Wait    time.Duration // how long the call waits for the approvals; 0: it does not
	Attach  api.Attach    // which bytes to be signed the approvers get
}

type askingKey struct{}

// askingSince is an Asking whose Wait may have begun.
type askingSince struct {
	Asking
	since time.Time // zero: each call has the whole Wait
}

// WithAsking returns a context under which approvals are asked for in this way.
func WithAsking(ctx context.Context, asking Asking) context.Context {
	return context.WithValue(ctx, askingKey{}, askingSince{Asking: asking})
}

// WithAskingOnce is WithAsking for one request, whose uses share one Wait that begins now.
func WithAskingOnce(ctx context.Context, asking Asking) context.Context {
	return context.WithValue(ctx, askingKey{}, askingSince{asking, time.Now()})
}

// askingOf returns the Asking of a context, with what is left of its Wait.
func askingOf(ctx context.Context) Asking {
	a, _ := ctx.Value(askingKey{}).(askingSince)
	if !a.since.IsZero() {
		a.Wait -= time.Since(a.since)
	}
	return a.Asking
}

// Opener opens a ceremony whose terms fill writes into its Open. It is of kind key use, unless fill sets another.
type Opener func(ctx context.Context, asking Asking, fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) error

// actions are the uses that a rule demands approvals for. The others need no private key, or
// encrypt under a nonce that the device draws.
var actions = map[fsm.Verbs]fsm.KeyAction{
	fsm.Sign: fsm.ActionSign, fsm.Decrypt: fsm.ActionDecrypt, fsm.Derive: fsm.ActionDerive, fsm.MAC: fsm.ActionMAC,
}

// ruleFor returns the rule that demands approvals for a use, or nil.
func (k *Keys) ruleFor(view *fsm.View, key *fsm.Key, version *fsm.Version, verb fsm.Verbs) (*fsm.RuleRecord, error) {
	rule, err := k.rules.Of(view, key, version)
	if err != nil || !rule.RequiresApproval() || verb == fsm.Encrypt {
		return nil, err
	}
	return rule, nil
}

// input returns what approvers are shown of a use that is planned.
func (u *Use) input() *fsm.UseInput {
	input := &fsm.UseInput{Digest: slices.Clone(u.Input), Scheme: string(u.Scheme)}
	if u.Hash != 0 {
		if input.Hash = api.HashName(u.Hash); input.Hash == "" {
			input.Hash = u.Hash.String()
		}
	}
	if u.Verb != fsm.Sign || u.Hash == 0 {
		sum := sha256.Sum256(u.Input)
		input.Digest = sum[:]
	}
	if len(u.Additional) > 0 {
		sum := sha256.Sum256(u.Additional)
		input.Additional = sum[:]
	}
	return input
}

// useOf returns the terms of a use by a caller, without its input or count.
func (k *Keys) useOf(caller local.Caller, key *fsm.Key, version *fsm.Version, action fsm.KeyAction) *fsm.KeyUse {
	return &fsm.KeyUse{
		Key: key.ID, Name: key.Name, N: version.N, Material: version.Material.Fingerprint(), Action: action,
		By: k.node.ActorOf(caller).Who, Workload: caller.Workload,
	}
}

// takeApproval returns nil if a use of a key with a rule may be done now. This node has then checked
// the approvers' signatures itself, and the use is recorded in the log and counted on this disk.
func (k *Keys) takeApproval(ctx context.Context, caller local.Caller, a *allowed, use *Use) error {
	asked := k.useOf(caller, a.key, a.version, actions[use.Verb])
	asked.Input = use.input()
	if k.rules.Guards(a.view, a.key.Name) {
		if err := k.awaitRule(ctx, a.key.Name); err != nil {
			return err
		}
	}
	view, row, err := k.awaitApproval(ctx, asked)
	if err != nil {
		return err
	}
	// While this call waited, the key may have been disabled, the caller removed or its hours over, the
	// rule removed, or the state may have become too old.
	now, _, err := k.allow(ctx, caller, use, a.version.N, k.admit)
	if err != nil {
		return err
	}
	if *a = *now; a.rule == nil {
		return nil
	}
	if row == nil {
		return k.takeApproval(ctx, caller, a, use) // the rule was removed, and set again
	}
	o, err := k.rules.Approved(view, a.rule, row)
	if err != nil {
		return err
	}
	if o.Use == nil || !o.Use.Covers(asked) || asked.Material != a.version.Material.Fingerprint() {
		return &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("ceremony %v permits something else", o.Ceremony)}
	}
	if !slices.Contains(row.Used, asked.Input.Sum()) {
		ended, err := k.recordUse(ctx, caller, row.ID, asked.Input)
		if ended {
			return k.takeApproval(ctx, caller, a, use)
		}
		if err != nil {
			return err
		}
	}
	return k.rules.Count(o, fsm.HashCeremonyRequest(row.Open), asked.Input)
}

// recordUse commits that an approval is used for an input. ended says that its ceremony has ended
// meanwhile, as when another request took the last use, and that this node's state now shows it.
func (k *Keys) recordUse(ctx context.Context, caller local.Caller, id fsm.CeremonyID, input *fsm.UseInput) (ended bool, err error) {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	_, err = k.node.Propose(ctx, k.node.NewCommand(caller, fsm.RequestID{}, &fsm.KeyUsed{Ceremony: id, Input: *input}))
	if errors.Is(err, fsm.WrongState) {
		if view, unknown := k.node.LatestView(ctx); unknown == nil {
			row, ok := view.Ceremony(id)
			ended = ok && row.Outcome != fsm.OutcomeOpen
		}
	}
	return ended, err
}

// awaitApproval returns the ceremony that permits what is asked for, according to the state. If
// there is none, it opens one. It waits for the approvals as long as the context's Asking says.
// It returns no ceremony if the rule was removed. Only the newest state refuses.
func (k *Keys) awaitApproval(ctx context.Context, asked *fsm.KeyUse) (*fsm.View, *fsm.Ceremony, error) {
	asking := askingOf(ctx)
	began, opened, confirmed := time.Now(), false, false
	incarnation := k.node.View().Incarnation()
	var attachedTo fsm.CeremonyID
	m, err := k.node.Membership()
	if err != nil {
		return nil, nil, err
	}
	for {
		changed := m.State.Changed()
		view := k.node.View()
		if view.Incarnation() != incarnation { // the ceremony is void, and the log may lack the rule
			if err := k.awaitRule(WithAsking(ctx, Asking{Wait: asking.Wait - time.Since(began)}), asked.Name); err != nil {
				return nil, nil, err
			}
			incarnation, opened, confirmed = view.Incarnation(), false, false
			continue
		}
		now := max(view.Time(), k.node.Now().UnixMilli())
		row, o := findCeremony(view, asked, asking.Reason, now)
		if row != nil && row.Approved == 0 && row.ID != attachedTo {
			k.attach(ctx, row.ID, asking.Attach)
			attachedTo = row.ID
		}
		remaining := asking.Wait - time.Since(began)
		var refusal error
		switch {
		case k.isRemoved(view, asked.Name):
			return view, nil, nil
		case row == nil && opened:
			refusal = &fsm.Error{
				Code:    fsm.Expired,
				Message: fmt.Sprintf("the request to %s with key %s has ended without its approvals", asked.Action, asked.Name),
			}
		case row == nil:
			err := k.openUse(ctx, asking, asked)
			if opened = !errors.Is(err, errRuleLacks); !opened {
				err = k.awaitRule(WithAsking(ctx, Asking{Wait: remaining}), asked.Name)
			}
			if err != nil {
				return nil, nil, err
			}
			confirmed = true
			continue
		case row.Outcome == fsm.OutcomeDenied:
			refusal = &api.Error{Code: api.CodeNotAllowed, Message: fmt.Sprintf("ceremony %v was denied %s", row.ID, row.Detail),
				Hint: "to ask again before it has expired, give another reason"}
		case row.Approved != 0:
			return view, row, nil
		case remaining <= 0:
			refusal = k.unapproved(view, row, o, time.Duration(row.Expires-now)*time.Millisecond)
		}
		if refusal != nil {
			if confirmed {
				return nil, nil, refusal
			}
			_, err := k.node.BatchedLatestView(ctx)
			if confirmed = err == nil; errors.Is(err, replog.ErrPutBack) && remaining > 0 {
				err = k.awaitChange(ctx, changed, remaining) // the restored state comes just before its incarnation
			}
			if err != nil {
				return nil, nil, local.UnconfirmedError(refusal, err)
			}
			continue
		}
		opened, confirmed = true, false
		left := time.Duration(row.Expires-now) * time.Millisecond
		if err := k.awaitChange(ctx, changed, min(remaining, left+time.Millisecond)); err != nil {
			return nil, nil, fmt.Errorf("node: ceremony %v still waits for approvals: %w", row.ID, err)
		}
	}
}

// awaitChange is one step of a wait for approvals. It ends when changed is closed, or after d.
func (k *Keys) awaitChange(ctx context.Context, changed <-chan struct{}, d time.Duration) error {
	defer approvalwait.Begin(ctx)()
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-changed:
	case <-timer.C:
	case <-ctx.Done():
		return ctx.Err()
	case <-k.node.Context().Done():
		return k.Ready()
	}
	return nil
}

// isRemoved reports whether a state has removed the rule of a key, and this node believes it.
func (k *Keys) isRemoved(view *fsm.View, name string) bool {
	if view.Rule(name).RequiresApproval() {
		return false
	}
	key, version, err := FindVersion(view, name)
	if err != nil {
		return false
	}
	rule, err := k.rules.Of(view, key, version)
	return err == nil && !rule.RequiresApproval()
}

// findCeremony returns the ceremony that decides about what is asked for: one that has recorded this
// input, else an approved one, else one that waits for approvals of just this, else one that denied
// it for the same reason. Ceremonies that have expired, or are of another rule, decide nothing.
func findCeremony(view *fsm.View, asked *fsm.KeyUse, reason string, now int64) (found *fsm.Ceremony, terms *fsm.CeremonyRequest) {
	cluster, _ := view.Cluster()
	rule, best := view.Rule(asked.Name).Ref(), 0
	rows := slices.AppendSeq(slices.Collect(view.OpenCeremonies()), view.DeniedUses())
	if asked.Input != nil {
		rows = slices.AppendSeq(rows, view.UsesOf(asked.Input.Sum()))
	}
	slices.SortFunc(rows, func(a, b *fsm.Ceremony) int { return cmp.Compare(a.Opened, b.Opened) })
	for _, c := range rows {
		if c.Kind != fsm.CeremonyKeyUse || now > c.Expires {
			continue
		}
		o, err := fsm.ParseCeremonyRequest(c.Open)
		if err != nil || o.Use == nil || !o.Use.Covers(asked) || rule == nil || *o.Rule != *rule ||
			o.Govern.Number != cluster.Operators.Number || o.Incarnation != cluster.Incarnation {
			continue
		}
		rank, open := 0, c.Outcome == fsm.OutcomeOpen
		switch {
		case (open || c.Outcome == fsm.OutcomeSuccess) && asked.Input != nil && slices.Contains(c.Used, asked.Input.Sum()):
			rank = 5
		case open && c.Approved != 0 && o.Use.Equal(asked):
			rank = 4
		case open && c.Approved != 0:
			rank = 3
		case open && o.Use.Equal(asked):
			rank = 2
		case c.Outcome == fsm.OutcomeDenied && o.Use.Equal(asked) && o.Reason == reason:
			rank = 1
		}
		if rank > best {
			found, terms, best = c, o, rank
		}
	}
	return found, terms
}

// openFor returns the open ceremony of which a request for several uses is a repetition, if there is one.
// The state takes no second ceremony for the same uses. So openFor refuses if the open one is for another
// reason or a shorter time, or has been used: the caller would not get what it asks for.
func (k *Keys) openFor(view *fsm.View, asked *fsm.KeyUse, asking Asking) (id fsm.CeremonyID, found bool, err error) {
	now := max(view.Time(), k.node.Now().UnixMilli())
	for c := range view.OpenCeremonies() {
		if c.Kind != fsm.CeremonyKeyUse || now > c.Expires {
			continue
		}
		o, err := fsm.ParseCeremonyRequest(c.Open)
		if err != nil || o.Use == nil || !o.Use.Equal(asked) {
			continue
		}
		lasts := time.Duration(c.Expires-c.Time) * time.Millisecond
		if o.Reason == asking.Reason && len(c.Used) == 0 && asking.Expires <= lasts+time.Minute { // it was opened a moment after it was asked for
			return c.ID, true, nil
		}
		return id, false, &api.Error{Code: api.CodeExists,
			Message: fmt.Sprintf("ceremony %v, with the reason %q, is open for the same number of uses of key %s: %d of %d uses are left, until %s",
				c.ID, o.Reason, asked.Name, asked.Uses()-len(c.Used), asked.Uses(), local.FromLogTime(c.Expires).Format(time.RFC3339)),
			Hint: fmt.Sprintf("to ask anew, let an operator end it first: nodectl ceremony deny %v", c.ID)}
	}
	return id, false, nil
}

// errDecided ends the opening of a ceremony, because the newest state has one for the same, or needs none.
var errDecided = errors.New("there is a ceremony already")

// errRuleLacks ends the opening of a ceremony, because the newest state lacks the pinned rule, as after a restore.
var errRuleLacks = errors.New("the log lacks the rule")

// openUse opens the ceremony for what is asked for, unless another node has just done so.
func (k *Keys) openUse(ctx context.Context, asking Asking, asked *fsm.KeyUse) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	err := k.opener(ctx, asking, func(_ context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		if k.rules.Guards(view, asked.Name) {
			return errRuleLacks
		}
		if row, _ := findCeremony(view, asked, asking.Reason, max(view.Time(), k.node.Now().UnixMilli())); row != nil || k.isRemoved(view, asked.Name) {
			return errDecided
		}
		if o.Use, o.Rule = asked, view.Rule(asked.Name).Ref(); o.Rule == nil {
			return &fsm.Error{
				Code:    fsm.NotAllowed,
				Message: fmt.Sprintf("key %s needs approvals, and the log lacks its rule: see nodectl cluster status", asked.Name),
			}
		}
		return nil
	})
	if errors.Is(err, fsm.Exists) {
		_, err = k.node.LatestView(ctx)
	}
	if errors.Is(err, errDecided) {
		return nil
	}
	return err
}

// unapproved is the answer while a ceremony waits for approvals.
func (k *Keys) unapproved(view *fsm.View, row *fsm.Ceremony, o *fsm.CeremonyRequest, left time.Duration) error {
	cluster, _ := view.Cluster()
	rule := view.Rule(o.Use.Name)
	whose := rule.Rule.String()
	if o.NeedsOperators(rule) {
		whose += fmt.Sprintf(", and of %d of the operators", cluster.Operators.Approvals)
	}
	needed := view.Needed(row, o, cluster.Operators)
	return &api.Error{
		Code: api.CodeUnapproved,
		Message: fmt.Sprintf("to %s, key %s needs the approval of %s: ceremony %v has %d so far",
			o.Use.Action, o.Use.Name, whose, row.ID, len(row.Approvals)),
		Hint: fmt.Sprintf("approvers run nodectl ceremony approve %v; then send the same request again", row.ID),
		Pending: &api.Pending{
			Ceremony: row.ID.String(), Approvals: len(row.Approvals), Needed: needed, SecondsLeft: int64(left / time.Second),
			WantsMessage: k.wantsBytes(row.ID),
		},
	}
}

// approveChange returns nil if the rule of a key does not stand against a command. Otherwise it
// asks for the approvals to enable or delete the key. The state checks and uses them up.
func (k *Keys) approveChange(ctx context.Context, command fsm.Command) error {
	command.Time = k.node.Now().UnixMilli()
	use := fsm.MissingRuleApproval(k.node.View(), command)
	if use == nil {
		return nil
	}
	_, _, err := k.awaitApproval(ctx, use)
	if err == nil && use.Action == fsm.ActionDelete && use.Ranges == "" {
		err = k.mayStop(ctx, use.Name, use.N) // the log may have come to need the key during the wait
	}
	return err
}
