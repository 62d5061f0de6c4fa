package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// This file finds, opens and awaits the ceremony in which approvers agree to an action on a key that has
// an approval rule. The ceremony is a record in the replicated state. It describes the action (an
// [fsm.KeyUse]), collects the signatures, and records the inputs for which the approval has been used.
//
// A caller that does not wait repeats its request later, without naming the ceremony. Requests are
// therefore matched to ceremonies by content. A ceremony covers a request if it is for exactly that
// action, or for a broader one, such as signing any 10 inputs.
//
// A rule can leave the state in two ways. A removed rule was lifted deliberately, so no approval is needed
// any more. A missing rule was dropped by a restore from an older backup, and still applies: the nodes that
// have pinned it propose it again, and requests wait for that or fail.

// requestAndAwaitApproval returns a ceremony that permits the requested action, and the view that
// shows it as approved. It does not verify the signatures. If there is no matching ceremony, it
// opens one. It waits for the approvals for as long as the [ApprovalOptions] in ctx specify. If the
// key's rule has been removed, it returns a nil ceremony and a nil error.
//
// Each iteration of its loop reads the state and then returns, opens a ceremony, or waits for a change.
// This node's state may lag behind. Before the function reports that a ceremony was denied, has ended or
// is still pending, it therefore catches up with the latest state and runs one more iteration.
func (k *Keys) requestAndAwaitApproval(ctx context.Context, requested *fsm.KeyUse) (*fsm.View, *fsm.Ceremony, error) {
	options := approvalOptionsFrom(ctx)
	start := time.Now()
	incarnation := k.node.View().Incarnation()
	var (
		hadCeremony   bool           // this call has opened or awaited a ceremony, so it must not open another
		viewConfirmed bool           // this node has caught up with the latest state since the last wait
		attachedTo    fsm.CeremonyID // the last ceremony to which the message to be signed was attached
	)
	membership, err := k.node.Membership()
	if err != nil {
		return nil, nil, err
	}

	for {
		// Get the channel that signals the next change before reading the state, so that none is
		// missed.
		changed := membership.State.Changed()
		view := k.node.View()
		if view.Incarnation() != incarnation {
			// The cluster was restored or recovered. That voids the ceremony, and may have removed
			// the rule from the state. Start over once the rule is back.
			waitCtx := WithApproval(ctx, ApprovalOptions{Wait: options.Wait - time.Since(start)})
			if err := k.awaitRuleRestored(waitCtx, requested.Name); err != nil {
				return nil, nil, err
			}
			incarnation = view.Incarnation()
			hadCeremony, viewConfirmed = false, false
			continue
		}

		now := k.node.CurrentLogTime(view)
		ceremony, request := findKeyUseCeremony(view, requested, options.Reason, now)
		// If the ceremony is not approved yet, let its approvers see the message to be signed, if ctx
		// carries one (see attachment.go).
		if ceremony != nil && !isCeremonyApproved(ceremony) && ceremony.ID != attachedTo {
			k.storeAndOfferAttachment(ctx, ceremony.ID, options.Attach)
			attachedTo = ceremony.ID
		}

		// Decide what to do. A case that sets refusalErr does not return it yet, because view may be
		// stale. If no case matches, the ceremony is pending and the caller can still wait.
		waitLeft := options.Wait - time.Since(start)
		var refusalErr error
		switch {
		case k.isRuleRemoved(view, requested.Name):
			return view, nil, nil
		case ceremony == nil && hadCeremony:
			refusalErr = keyUseEndedError(requested) // for example, the ceremony has expired
		case ceremony == nil:
			err := k.openKeyUseCeremony(ctx, options, requested)
			switch {
			case errors.Is(err, errRuleMissing): // try again once the rule is back
				waitCtx := WithApproval(ctx, ApprovalOptions{Wait: waitLeft})
				if err := k.awaitRuleRestored(waitCtx, requested.Name); err != nil {
					return nil, nil, err
				}
			case err != nil:
				return nil, nil, err
			default:
				hadCeremony = true
			}
			viewConfirmed = true // the calls above have read the latest state
			continue
		case ceremony.Outcome == fsm.OutcomeDenied:
			refusalErr = keyUseDeniedError(ceremony)
		case isCeremonyApproved(ceremony):
			return view, ceremony, nil
		case waitLeft <= 0:
			expiresIn := time.Duration(ceremony.Expires-now) * time.Millisecond
			refusalErr = k.approvalPendingError(view, ceremony, request, expiresIn)
		}

		if refusalErr != nil {
			if viewConfirmed {
				return nil, nil, refusalErr
			}
			viewConfirmed, err = k.catchUpOrAwaitRestore(ctx, changed, waitLeft)
			if err != nil {
				return nil, nil, local.UnconfirmedError(refusalErr, err)
			}
			continue
		}

		// The ceremony is pending. Wait until the state changes, the caller's wait is over, or the
		// ceremony expires. It is still valid at ceremony.Expires, hence the extra millisecond.
		hadCeremony, viewConfirmed = true, false
		expiresIn := time.Duration(ceremony.Expires-now) * time.Millisecond
		if err := k.awaitStateChange(ctx, changed, min(waitLeft, expiresIn+time.Millisecond)); err != nil {
			return nil, nil, fmt.Errorf("node: ceremony %v is still waiting for approvals: %w", ceremony.ID, err)
		}
	}
}

// isCeremonyApproved reports whether the replicated state shows c as approved. It verifies no signatures.
func isCeremonyApproved(c *fsm.Ceremony) bool {
	return c.Approved != 0 // the log index of the approval
}

// catchUpOrAwaitRestore brings this node's state up to date, and reports whether that succeeded.
//
// It cannot succeed if the host program was restored from a backup. That leads to a new incarnation, but
// the restored state can appear just before the incarnation does. If waitLeft is positive, the function
// then waits for the next change of state instead of failing, so that its caller can start over.
func (k *Keys) catchUpOrAwaitRestore(ctx context.Context, changed <-chan struct{},
	waitLeft time.Duration) (caughtUp bool, err error) {
	_, err = k.node.BatchedLatestView(ctx)
	if errors.Is(err, replog.ErrHostRestored) && waitLeft > 0 {
		return false, k.awaitStateChange(ctx, changed, waitLeft)
	}
	return err == nil, err
}

// awaitStateChange returns nil when changed is closed or the timeout has elapsed. It returns an
// error if ctx is done or the node shuts down first. While it waits, it suspends the timeouts that
// outer layers have set with [approvalwait.WithTimeout].
func (k *Keys) awaitStateChange(ctx context.Context, changed <-chan struct{}, timeout time.Duration) error {
	resumeTimeouts := approvalwait.Begin(ctx)
	defer resumeTimeouts()
	timer := time.NewTimer(timeout)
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

// isRuleRemoved reports whether the named key requires no approvals, according to both view and the
// rules that this node has pinned.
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

// findKeyUseCeremony returns the ceremony that decides the requested action, and its decoded
// request. It returns nil if there is none. If several match, it returns the one with the highest
// [keyUseRank], and among equals the oldest.
//
// A ceremony is ignored if it has expired at now (in Unix milliseconds), or was opened under another
// rule, operator set or incarnation.
func findKeyUseCeremony(view *fsm.View, requested *fsm.KeyUse, reason string,
	now int64) (best *fsm.Ceremony, bestRequest *fsm.CeremonyRequest) {
	cluster, _ := view.Cluster()
	rule := view.Rule(requested.Name).Ref()
	candidates := slices.AppendSeq(slices.Collect(view.OpenCeremonies()), view.DeniedUses())
	if requested.Input != nil {
		// A retry must also find a ceremony that has closed because it recorded this input.
		candidates = slices.AppendSeq(candidates, view.UsesOf(requested.Input.Sum()))
	}
	slices.SortFunc(candidates, func(a, b *fsm.Ceremony) int { return cmp.Compare(a.Opened, b.Opened) })

	bestRank := rankNoMatch
	for _, c := range candidates {
		if c.Kind != fsm.CeremonyKeyUse || now > c.Expires {
			continue
		}
		request, err := fsm.ParseCeremonyRequest(c.Open) // c.Open is the encoded request
		if err != nil || request.Use == nil || !request.Use.Covers(requested) {
			continue
		}
		sameRule := rule != nil && *request.Rule == *rule
		sameOperators := request.Govern.Number == cluster.Operators.Number // Govern names an operator set
		if !sameRule || !sameOperators || request.Incarnation != cluster.Incarnation {
			continue
		}
		if rank := rankKeyUseCeremony(c, request, requested, reason); rank > bestRank {
			best, bestRequest, bestRank = c, request, rank
		}
	}
	return best, bestRequest
}

// A keyUseRank orders the ceremonies that cover a requested action. A higher rank takes precedence.
type keyUseRank int

const (
	rankNoMatch         keyUseRank = iota
	rankDenied                     // denied for exactly this action, requested with the same reason
	rankPending                    // awaits approvals for exactly this action
	rankApprovedBroadly            // approved for more than this action, such as any 10 inputs
	rankApprovedExactly            // approved for exactly this action
	rankInputRecorded              // has already recorded this input, so the request is a retry
)

// rankKeyUseCeremony ranks the ceremony c, whose decoded request covers the requested action.
func rankKeyUseCeremony(c *fsm.Ceremony, request *fsm.CeremonyRequest, requested *fsm.KeyUse,
	reason string) keyUseRank {
	isOpen := c.Outcome == fsm.OutcomeOpen
	openOrUsedUp := isOpen || c.Outcome == fsm.OutcomeSuccess
	switch {
	case openOrUsedUp && requested.Input != nil && slices.Contains(c.Used, requested.Input.Sum()):
		return rankInputRecorded
	case isOpen && isCeremonyApproved(c) && request.Use.Equal(requested):
		return rankApprovedExactly
	case isOpen && isCeremonyApproved(c):
		return rankApprovedBroadly
	case isOpen && request.Use.Equal(requested):
		return rankPending
	case c.Outcome == fsm.OutcomeDenied && request.Use.Equal(requested) && request.Reason == reason:
		return rankDenied
	}
	return rankNoMatch
}

// findRepeatedCeremony serves a request to approve a number of operations in advance. If an open
// ceremony already exists for the same operations, the request may be a retry, and findRepeatedCeremony
// returns that ceremony's ID.
//
// The state machine rejects a second open ceremony for the same operations. If the existing one has
// another reason or a shorter lifetime, or is partly used, it would not give the caller what was
// requested, so findRepeatedCeremony returns an error.
func (k *Keys) findRepeatedCeremony(view *fsm.View, requested *fsm.KeyUse,
	options ApprovalOptions) (id fsm.CeremonyID, found bool, err error) {
	now := k.node.CurrentLogTime(view)
	for c := range view.OpenCeremonies() {
		if c.Kind != fsm.CeremonyKeyUse || now > c.Expires {
			continue
		}
		request, err := fsm.ParseCeremonyRequest(c.Open)
		if err != nil || request.Use == nil || !request.Use.Equal(requested) {
			continue
		}

		// A ceremony is opened a moment after its expiry is computed, so its lifetime is slightly
		// shorter than was requested. Allow a minute for that.
		lifetime := time.Duration(c.Expires-c.Time) * time.Millisecond
		if request.Reason == options.Reason && len(c.Used) == 0 && options.Expires <= lifetime+time.Minute {
			return c.ID, true, nil
		}
		return id, false, &api.Error{
			Code: api.CodeExists,
			Message: fmt.Sprintf("ceremony %v, with the reason %q, is already open for the same number of operations "+
				"with key %s: %d of %d operations are left, until %s",
				c.ID, request.Reason, requested.Name, requested.Uses()-len(c.Used), requested.Uses(),
				local.FromLogTime(c.Expires).Format(time.RFC3339)),
			Hint: hints.For(cause.RequestAlreadyOpen, c.ID),
		}
	}
	return id, false, nil
}

// errNoCeremonyNeeded aborts the opening of a ceremony because the latest state already has a
// matching one, or no longer requires approvals for the key.
var errNoCeremonyNeeded = errors.New("no new ceremony is needed")

// errRuleMissing aborts the opening of a ceremony because the latest state is missing the rule that
// this node has pinned, as happens after a restore from an older backup.
var errRuleMissing = errors.New("the key's approval rule is missing from the cluster's state")

// openKeyUseCeremony opens a ceremony for the requested action. It also returns nil if none is
// needed, for example because another node has just opened one. It returns [errRuleMissing] if the
// key's rule must be restored first.
func (k *Keys) openKeyUseCeremony(ctx context.Context, options ApprovalOptions, requested *fsm.KeyUse) error {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	err := k.openCeremony(ctx, options, func(_ context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		if k.rules.IsRuleMissing(view, requested.Name) {
			return errRuleMissing
		}
		existing, _ := findKeyUseCeremony(view, requested, options.Reason, k.node.CurrentLogTime(view))
		if existing != nil || k.isRuleRemoved(view, requested.Name) {
			return errNoCeremonyNeeded
		}
		request.Use = requested
		request.Rule = view.Rule(requested.Name).Ref()
		if request.Rule == nil {
			return cause.RuleUnavailable.Wrap(&fsm.Error{
				Code:    fsm.NotAllowed,
				Message: "key " + requested.Name + " needs approvals, but its rule is missing from the cluster's state",
			})
		}
		return nil
	})
	if errors.Is(err, fsm.Exists) {
		// Another request opened the same ceremony first. Catch up, so that the caller finds it.
		_, err = k.node.LatestView(ctx)
	}
	if errors.Is(err, errNoCeremonyNeeded) {
		return nil
	}
	return err
}

// keyUseEndedError returns the error for a ceremony that has ended while its caller was waiting.
func keyUseEndedError(use *fsm.KeyUse) error {
	return &fsm.Error{
		Code: fsm.Expired,
		Message: fmt.Sprintf("the request to %s with key %s expired or was closed before it was approved",
			use.Action, use.Name),
	}
}

// keyUseDeniedError returns the error for a key operation whose ceremony was denied.
func keyUseDeniedError(ceremony *fsm.Ceremony) error {
	return &api.Error{
		Code:    api.CodeNotAllowed,
		Message: fmt.Sprintf("ceremony %v was denied %s", ceremony.ID, ceremony.Detail),
		Hint:    "to request approval again before the denied ceremony expires, specify a different reason",
	}
}

// approvalPendingError returns the error that tells a caller which approvals its ceremony awaits.
func (k *Keys) approvalPendingError(view *fsm.View, ceremony *fsm.Ceremony, request *fsm.CeremonyRequest,
	expiresIn time.Duration) error {
	cluster, _ := view.Cluster()
	rule := view.Rule(request.Use.Name)
	approvers := rule.Rule.String()
	if request.NeedsOperators(rule) {
		approvers += fmt.Sprintf(", and of %d of the operators", cluster.Operators.Approvals)
	}
	needed := view.Needed(ceremony, request, cluster.Operators)
	return &api.Error{
		Code: api.CodeUnapproved,
		Message: fmt.Sprintf("to %s, key %s needs the approval of %s: ceremony %v has %d so far",
			request.Use.Action, request.Use.Name, approvers, ceremony.ID, len(ceremony.Approvals)),
		Hint: hints.For(cause.AwaitsApprovers, ceremony.ID),
		Pending: &api.Pending{
			Ceremony:     ceremony.ID.String(),
			Approvals:    len(ceremony.Approvals),
			Needed:       needed,
			SecondsLeft:  int64(expiresIn / time.Second),
			WantsMessage: k.isAttachmentMissing(ceremony.ID),
		},
	}
}
