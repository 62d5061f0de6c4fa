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

// ApprovalOptions says how approvals are asked for, if a key's rule demands them.
type ApprovalOptions struct {
	Reason  string        // for the approvers
	Expires time.Duration // how long the ceremony is open; 0 is an hour
	Wait    time.Duration // how long the call waits for the approvals; 0: it does not
	Attach  api.Attach    // which bytes to be signed the approvers get
}

type approvalOptionsKey struct{}

// timedApprovalOptions is an Asking whose Wait may have begun.
type timedApprovalOptions struct {
	ApprovalOptions
	waitStart time.Time // zero: each call has the whole Wait
}

// WithApproval returns a context under which approvals are asked for in this way.
func WithApproval(ctx context.Context, asking ApprovalOptions) context.Context {
	return context.WithValue(ctx, approvalOptionsKey{}, timedApprovalOptions{ApprovalOptions: asking})
}

// WithApprovalSharedWait is WithApproval for one request, whose uses share one Wait that begins now.
func WithApprovalSharedWait(ctx context.Context, asking ApprovalOptions) context.Context {
	return context.WithValue(ctx, approvalOptionsKey{}, timedApprovalOptions{asking, time.Now()})
}

// approvalOptionsFrom returns the Asking of a context, with what is left of its Wait.
func approvalOptionsFrom(ctx context.Context) ApprovalOptions {
	a, _ := ctx.Value(approvalOptionsKey{}).(timedApprovalOptions)
	if !a.waitStart.IsZero() {
		a.Wait -= time.Since(a.waitStart)
	}
	return a.ApprovalOptions
}

// CeremonyOpener opens a ceremony whose terms fill writes into its Open. It is of kind key use, unless fill sets another.
type CeremonyOpener func(ctx context.Context, asking ApprovalOptions, fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) error

// ruleActionByVerb are the uses that a rule demands approvals for. The others need no private key, or
// encrypt under a nonce that the device draws.
var ruleActionByVerb = map[fsm.Verbs]fsm.KeyAction{
	fsm.Sign: fsm.ActionSign, fsm.Decrypt: fsm.ActionDecrypt, fsm.Derive: fsm.ActionDerive, fsm.MAC: fsm.ActionMAC,
}

// ruleRequiringApproval returns the rule that demands approvals for a use, or nil.
func (k *Keys) ruleRequiringApproval(view *fsm.View, key *fsm.Key, version *fsm.Version, verb fsm.Verbs) (*fsm.RuleRecord, error) {
	rule, err := k.rules.RuleFor(view, key, version)
	if err != nil || !rule.RequiresApproval() || verb == fsm.Encrypt {
		return nil, err
	}
	return rule, nil
}

// approvalInput returns what approvers are shown of a use that is planned.
func (u *Operation) approvalInput() *fsm.UseInput {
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

// newKeyUse returns the terms of a use by a caller, without its input or count.
func (k *Keys) newKeyUse(caller local.Caller, key *fsm.Key, version *fsm.Version, action fsm.KeyAction) *fsm.KeyUse {
	return &fsm.KeyUse{
		Key: key.ID, Name: key.Name, N: version.N, Material: version.Material.Fingerprint(), Action: action,
		By: k.node.ActorOf(caller).Who, Workload: caller.Workload,
	}
}

// acquireApproval returns nil if a use of a key with a rule may be done now. This node has then checked
// the approvers' signatures itself, and the use is recorded in the log and counted on this disk.
func (k *Keys) acquireApproval(ctx context.Context, caller local.Caller, a *authorisedOp, use *Operation) error {
	asked := k.newKeyUse(caller, a.key, a.version, ruleActionByVerb[use.Verb])
	asked.Input = use.approvalInput()
	if k.rules.IsRuleMissing(a.view, a.key.Name) {
		if err := k.awaitRuleRestored(ctx, a.key.Name); err != nil {
			return err
		}
	}
	view, row, err := k.requestAndAwaitApproval(ctx, asked)
	if err != nil {
		return err
	}
	// While this call waited, the key may have been disabled, the caller removed or its hours over, the
	// rule removed, or the state may have become too old.
	now, _, err := k.authoriseOrUsePublicKey(ctx, caller, use, a.version.N, k.checkAndChargeLimits)
	if err != nil {
		return err
	}
	if *a = *now; a.rule == nil {
		return nil
	}
	if row == nil {
		return k.acquireApproval(ctx, caller, a, use) // the rule was removed, and set again
	}
	o, err := k.rules.VerifyApproval(view, a.rule, row)
	if err != nil {
		return err
	}
	if o.Use == nil || !o.Use.Covers(asked) || asked.Material != a.version.Material.Fingerprint() {
		return &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("ceremony %v permits something else", o.Ceremony)}
	}
	if !slices.Contains(row.Used, asked.Input.Sum()) {
		ended, err := k.proposeKeyUsed(ctx, caller, row.ID, asked.Input)
		if ended {
			return k.acquireApproval(ctx, caller, a, use)
		}
		if err != nil {
			return err
		}
	}
	return k.rules.RecordOperation(o, fsm.HashCeremonyRequest(row.Open), asked.Input)
}

// proposeKeyUsed commits that an approval is used for an input. ended says that its ceremony has ended
// meanwhile, as when another request took the last use, and that this node's state now shows it.
func (k *Keys) proposeKeyUsed(ctx context.Context, caller local.Caller, id fsm.CeremonyID, input *fsm.UseInput) (ended bool, err error) {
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

// requestAndAwaitApproval returns the ceremony that permits what is asked for, according to the state. If
// there is none, it opens one. It waits for the approvals as long as the context's Asking says.
// It returns no ceremony if the rule was removed. Only the newest state refuses.
func (k *Keys) requestAndAwaitApproval(ctx context.Context, asked *fsm.KeyUse) (*fsm.View, *fsm.Ceremony, error) {
	asking := approvalOptionsFrom(ctx)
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
			if err := k.awaitRuleRestored(WithApproval(ctx, ApprovalOptions{Wait: asking.Wait - time.Since(began)}), asked.Name); err != nil {
				return nil, nil, err
			}
			incarnation, opened, confirmed = view.Incarnation(), false, false
			continue
		}
		now := max(view.Time(), k.node.Now().UnixMilli())
		row, o := findKeyUseCeremony(view, asked, asking.Reason, now)
		if row != nil && row.Approved == 0 && row.ID != attachedTo {
			k.storeAndOfferAttachment(ctx, row.ID, asking.Attach)
			attachedTo = row.ID
		}
		remaining := asking.Wait - time.Since(began)
		var refusal error
		switch {
		case k.isRuleRemoved(view, asked.Name):
			return view, nil, nil
		case row == nil && opened:
			refusal = &fsm.Error{
				Code:    fsm.Expired,
				Message: fmt.Sprintf("the request to %s with key %s has ended without its approvals", asked.Action, asked.Name),
			}
		case row == nil:
			err := k.openKeyUseCeremony(ctx, asking, asked)
			if opened = !errors.Is(err, errRuleMissing); !opened {
				err = k.awaitRuleRestored(WithApproval(ctx, ApprovalOptions{Wait: remaining}), asked.Name)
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
			refusal = k.approvalPendingError(view, row, o, time.Duration(row.Expires-now)*time.Millisecond)
		}
		if refusal != nil {
			if confirmed {
				return nil, nil, refusal
			}
			_, err := k.node.BatchedLatestView(ctx)
			if confirmed = err == nil; errors.Is(err, replog.ErrHostRestored) && remaining > 0 {
				err = k.awaitStateChange(ctx, changed, remaining) // the restored state comes just before its incarnation
			}
			if err != nil {
				return nil, nil, local.UnconfirmedError(refusal, err)
			}
			continue
		}
		opened, confirmed = true, false
		left := time.Duration(row.Expires-now) * time.Millisecond
		if err := k.awaitStateChange(ctx, changed, min(remaining, left+time.Millisecond)); err != nil {
			return nil, nil, fmt.Errorf("node: ceremony %v still waits for approvals: %w", row.ID, err)
		}
	}
}

// awaitStateChange is one step of a wait for approvals. It ends when changed is closed, or after d.
func (k *Keys) awaitStateChange(ctx context.Context, changed <-chan struct{}, d time.Duration) error {
	defer approvalwait.Begin(ctx)()
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-changed:
	case <-timer.C:
	case <-ctx.Done():
		return ctx.Err()
	case <-k.node.Context().Done():
		return k.CheckReady()
	}
	return nil
}

// isRuleRemoved reports whether a state has removed the rule of a key, and this node believes it.
func (k *Keys) isRuleRemoved(view *fsm.View, name string) bool {
	if view.Rule(name).RequiresApproval() {
		return false
	}
	key, version, err := FindVersion(view, name)
	if err != nil {
		return false
	}
	rule, err := k.rules.RuleFor(view, key, version)
	return err == nil && !rule.RequiresApproval()
}

// findKeyUseCeremony returns the ceremony that decides about what is asked for: one that has recorded this
// input, else an approved one, else one that waits for approvals of just this, else one that denied
// it for the same reason. Ceremonies that have expired, or are of another rule, decide nothing.
func findKeyUseCeremony(view *fsm.View, asked *fsm.KeyUse, reason string, now int64) (found *fsm.Ceremony, terms *fsm.CeremonyRequest) {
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

// findRepeatedCeremony returns the open ceremony of which a request for several uses is a repetition, if there is one.
// The state takes no second ceremony for the same uses. So findRepeatedCeremony refuses if the open one is for another
// reason or a shorter time, or has been used: the caller would not get what it asks for.
func (k *Keys) findRepeatedCeremony(view *fsm.View, asked *fsm.KeyUse, asking ApprovalOptions) (id fsm.CeremonyID, found bool, err error) {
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

// errNoCeremonyNeeded ends the opening of a ceremony, because the newest state has one for the same, or needs none.
var errNoCeremonyNeeded = errors.New("there is a ceremony already")

// errRuleMissing ends the opening of a ceremony, because the newest state lacks the pinned rule, as after a restore.
var errRuleMissing = errors.New("the log lacks the rule")

// openKeyUseCeremony opens the ceremony for what is asked for, unless another node has just done so.
func (k *Keys) openKeyUseCeremony(ctx context.Context, asking ApprovalOptions, asked *fsm.KeyUse) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	err := k.openCeremony(ctx, asking, func(_ context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		if k.rules.IsRuleMissing(view, asked.Name) {
			return errRuleMissing
		}
		if row, _ := findKeyUseCeremony(view, asked, asking.Reason, max(view.Time(), k.node.Now().UnixMilli())); row != nil || k.isRuleRemoved(view, asked.Name) {
			return errNoCeremonyNeeded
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
	if errors.Is(err, errNoCeremonyNeeded) {
		return nil
	}
	return err
}

// approvalPendingError is the answer while a ceremony waits for approvals.
func (k *Keys) approvalPendingError(view *fsm.View, row *fsm.Ceremony, o *fsm.CeremonyRequest, left time.Duration) error {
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
			WantsMessage: k.isAttachmentMissing(row.ID),
		},
	}
}

// awaitRuleApproval returns nil if the rule of a key does not stand against a command. Otherwise it
// asks for the approvals to enable or delete the key. The state checks and uses them up.
func (k *Keys) awaitRuleApproval(ctx context.Context, command fsm.Command) error {
	command.Time = k.node.Now().UnixMilli()
	use := fsm.MissingRuleApproval(k.node.View(), command)
	if use == nil {
		return nil
	}
	_, _, err := k.requestAndAwaitApproval(ctx, use)
	if err == nil && use.Action == fsm.ActionDelete && use.Ranges == "" {
		err = k.checkNotActiveLogKey(ctx, use.Name, use.N) // the log may have come to need the key during the wait
	}
	return err
}
