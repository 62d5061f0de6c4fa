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

// A key can have an approval rule, under which a number of approvers must agree before the key is
// used, enabled or deleted. This file obtains those approvals.
//
// The node that receives the request opens a ceremony: a record in the replicated state that
// describes the action (an [fsm.KeyUse]) and collects the approvers' signatures. The caller either
// waits for them, or receives an "unapproved" error and repeats its request later. A repeated
// request is matched to its ceremony by content, so the caller does not have to name the ceremony.
//
// A malicious Raft leader can forge the replicated state. Before a cryptographic operation, the node
// therefore verifies the signatures against the rule that it has pinned, that is, verified and stored
// on its own disk.
//
// A restore from an older backup can drop a rule from the state. Such a rule is called missing. The
// nodes that have pinned it propose it again, and requests for the key wait for that or fail (see
// rule_after_restore.go).

// ApprovalOptions control how approvals are requested for a call that requires them.
type ApprovalOptions struct {
	Reason  string        // shown to the approvers
	Expires time.Duration // how long the ceremony stays open; 0 means one hour
	Wait    time.Duration // how long the call waits for the approvals; 0 means that it does not wait
	Attach  api.Attach    // whether approvers see the message to be signed; see attachment.go
}

// approvalOptionsKey is the context key for a [timedApprovalOptions].
type approvalOptionsKey struct{}

// timedApprovalOptions adds to [ApprovalOptions] the time from which Wait is measured.
type timedApprovalOptions struct {
	ApprovalOptions
	waitStart time.Time // if zero, each call may wait for the whole of Wait
}

// WithApproval returns a context whose calls request approvals with the given options.
func WithApproval(ctx context.Context, options ApprovalOptions) context.Context {
	return context.WithValue(ctx, approvalOptionsKey{}, timedApprovalOptions{ApprovalOptions: options})
}

// WithApprovalSharedWait is like [WithApproval], but all calls under the context share a single
// options.Wait, which starts now. It is for a request that consists of several operations.
func WithApprovalSharedWait(ctx context.Context, options ApprovalOptions) context.Context {
	return context.WithValue(ctx, approvalOptionsKey{}, timedApprovalOptions{options, time.Now()})
}

// approvalOptionsFrom returns the options in ctx, or the zero value if it has none. A shared Wait
// is reduced by the time that has elapsed, and can become negative.
func approvalOptionsFrom(ctx context.Context) ApprovalOptions {
	options, _ := ctx.Value(approvalOptionsKey{}).(timedApprovalOptions)
	if !options.waitStart.IsZero() {
		options.Wait -= time.Since(options.waitStart)
	}
	return options.ApprovalOptions
}

// A CeremonyOpener opens a ceremony. It calls fill with the latest state to complete the ceremony
// request, and opens nothing if fill fails. The ceremony is of kind [fsm.CeremonyKeyUse], unless
// fill sets another kind.
type CeremonyOpener func(ctx context.Context, options ApprovalOptions,
	fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) error

// ruleActionByVerb maps each operation that is subject to approval rules to its action in a
// ceremony. Verification and encryption are exempt: they either need only the public key, or
// encrypt under a nonce that the caller cannot choose.
var ruleActionByVerb = map[fsm.Verbs]fsm.KeyAction{
	fsm.Sign:    fsm.ActionSign,
	fsm.Decrypt: fsm.ActionDecrypt,
	fsm.Derive:  fsm.ActionDerive,
	fsm.MAC:     fsm.ActionMAC,
}

// ruleRequiringApproval returns the key's rule if it requires approvals and verb is not Encrypt, and
// otherwise nil. It returns an error if the rule cannot be pinned, or if view contradicts the rules
// that this node has pinned.
//
// Verify needs no approvals either, but is not exempted here: [Keys.authoriseInView] completes a
// verification with the public key before it looks up the rule.
func (k *Keys) ruleRequiringApproval(view *fsm.View, key *fsm.Key, version *fsm.Version,
	verb fsm.Verbs) (*fsm.RuleRecord, error) {
	rule, err := k.rules.RuleFor(view, key, version)
	if err != nil || !rule.RequiresApproval() || verb == fsm.Encrypt {
		return nil, err
	}
	return rule, nil
}

// approvalInput returns the description of op's input that approvers see and sign. A digest to be
// signed appears as it is, and any other input as its SHA-256. op must have been normalised.
func (op *Operation) approvalInput() *fsm.UseInput {
	input := &fsm.UseInput{Digest: slices.Clone(op.Input), Scheme: string(op.Scheme)}
	if op.Hash != 0 {
		input.Hash = api.HashName(op.Hash)
		if input.Hash == "" { // the API has no name for this hash
			input.Hash = op.Hash.String()
		}
	}
	// The input is already a digest only if it is to be signed, and op names the hash that produced it.
	if op.Verb != fsm.Sign || op.Hash == 0 {
		sum := sha256.Sum256(op.Input)
		input.Digest = sum[:]
	}
	if len(op.Additional) > 0 {
		sum := sha256.Sum256(op.Additional)
		input.Additional = sum[:]
	}
	return input
}

// newKeyUse describes an action by caller on a key version. It leaves Input and Count unset.
func (k *Keys) newKeyUse(caller local.Caller, key *fsm.Key, version *fsm.Version, action fsm.KeyAction) *fsm.KeyUse {
	return &fsm.KeyUse{
		Key:      key.ID,
		Name:     key.Name,
		N:        version.N,
		Material: version.Material.Fingerprint(),
		Action:   action,
		By:       k.node.ActorOf(caller).Who,
		Workload: caller.Workload,
	}
}

// acquireApproval obtains the approval for op, whose key has a rule. It returns nil if op may be
// performed now: either this node has verified the approvers' signatures, or the rule no longer
// applies.
//
// An approval permits either one specific input, or a number of inputs of the caller's choice.
// acquireApproval uses up one of these by recording a hash of op's input in the ceremony. A retry with
// the same input is not counted again.
//
// Because it may wait for a long time, it authorises op again and overwrites *auth with the result.
func (k *Keys) acquireApproval(ctx context.Context, caller local.Caller, auth *authorisedOp, op *Operation) error {
	requested := k.newKeyUse(caller, auth.key, auth.version, ruleActionByVerb[op.Verb])
	requested.Input = op.approvalInput()
	if k.rules.IsRuleMissing(auth.view, auth.key.Name) {
		if err := k.awaitRuleRestored(ctx, auth.key.Name); err != nil {
			return err
		}
	}
	view, ceremony, err := k.requestAndAwaitApproval(ctx, requested)
	if err != nil {
		return err
	}

	// During the wait, the key may have been disabled, the caller or the rule may have been removed,
	// the caller's allowed hours may have ended, or this node's state may have become stale.
	current, _, err := k.authoriseOrUsePublicKey(ctx, caller, op, auth.version.N, k.checkAndChargeLimits)
	if err != nil {
		return err
	}
	*auth = *current
	if auth.rule == nil {
		return nil
	}
	if ceremony == nil {
		// The rule was removed during the wait, but has been set again since. Start over.
		return k.acquireApproval(ctx, caller, auth, op)
	}

	// So far, only the replicated state claims that the ceremony is approved. Verify the signatures,
	// and check that the signed request covers this operation and the key material that will be used.
	approved, err := k.rules.VerifyApproval(view, auth.rule, ceremony)
	if err != nil {
		return err
	}
	covered := approved.Use != nil && approved.Use.Covers(requested)
	if !covered || requested.Material != auth.version.Material.Fingerprint() {
		return &fsm.Error{
			Code:    fsm.NotAllowed,
			Message: fmt.Sprintf("ceremony %v permits something else", approved.Ceremony),
		}
	}

	// Record the input in the replicated state, unless an earlier attempt has done so.
	if !slices.Contains(ceremony.Used, requested.Input.Sum()) {
		closed, err := k.proposeKeyUsed(ctx, caller, ceremony.ID, requested.Input)
		if closed {
			return k.acquireApproval(ctx, caller, auth, op) // start over with another ceremony
		}
		if err != nil {
			return err
		}
	}
	// An approval for several inputs is also counted on this node's disk, where a malicious leader
	// cannot reset the count. ceremony.Open is the encoded ceremony request.
	return k.rules.RecordOperation(approved, fsm.HashCeremonyRequest(ceremony.Open), requested.Input)
}

// proposeKeyUsed records in the replicated state that the approval of a ceremony is used for input.
// The closed result reports that the proposal failed because the ceremony has closed, for example
// because another request consumed its last operation. This node's state then shows it as closed.
func (k *Keys) proposeKeyUsed(ctx context.Context, caller local.Caller, id fsm.CeremonyID,
	input *fsm.UseInput) (closed bool, err error) {
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	_, err = k.node.Propose(ctx,
		k.node.NewCommand(caller, fsm.RequestID{} /* generate one */, &fsm.KeyUsed{Ceremony: id, Input: *input}))
	if errors.Is(err, fsm.WrongState) {
		if view, viewErr := k.node.LatestView(ctx); viewErr == nil {
			ceremony, ok := view.Ceremony(id)
			closed = ok && ceremony.Outcome != fsm.OutcomeOpen
		}
	}
	return closed, err
}

// requestAndAwaitApproval returns a ceremony that permits the requested action, and the view that
// shows it as approved. It does not verify the signatures. If there is no matching ceremony, it
// opens one. It waits for the approvals for as long as the [ApprovalOptions] in ctx specify. If the
// key's rule has been removed, it returns a nil ceremony and a nil error.
//
// This node's state may lag behind. Before the function reports that a ceremony was denied, has
// ended or is still pending, it therefore has a quorum confirm the state.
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

		now := k.currentLogTime(view)
		ceremony, request := findKeyUseCeremony(view, requested, options.Reason, now)
		// If the ceremony is not approved yet, let its approvers see the message to be signed, if ctx
		// carries one. ceremony.Approved is the log index of the approval, or 0 if there has been none.
		if ceremony != nil && ceremony.Approved == 0 && ceremony.ID != attachedTo {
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
			if errors.Is(err, errRuleMissing) {
				err = k.awaitRuleRestored(WithApproval(ctx, ApprovalOptions{Wait: waitLeft}), requested.Name)
			} else {
				hadCeremony = true
			}
			if err != nil {
				return nil, nil, err
			}
			viewConfirmed = true // the calls above have read the latest state
			continue
		case ceremony.Outcome == fsm.OutcomeDenied:
			refusalErr = keyUseDeniedError(ceremony)
		case ceremony.Approved != 0:
			return view, ceremony, nil
		case waitLeft <= 0:
			expiresIn := time.Duration(ceremony.Expires-now) * time.Millisecond
			refusalErr = k.approvalPendingError(view, ceremony, request, expiresIn)
		}

		if refusalErr != nil {
			if viewConfirmed {
				return nil, nil, refusalErr
			}
			// Catch up with the latest state and decide again.
			_, err := k.node.BatchedLatestView(ctx)
			viewConfirmed = err == nil
			if errors.Is(err, replog.ErrHostRestored) && waitLeft > 0 {
				// The program that embeds this node was restored from a backup, which leads to a new
				// incarnation. The restored state can appear just before that incarnation does. Wait
				// for the next change instead of failing, so that the top of the loop can start over.
				err = k.awaitStateChange(ctx, changed, waitLeft)
			}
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
			return nil, nil, fmt.Errorf("node: ceremony %v still waits for approvals: %w", ceremony.ID, err)
		}
	}
}

// awaitStateChange returns nil when changed is closed or the timeout has elapsed. It returns an
// error if ctx is done or the node shuts down first. While it waits, it suspends the timeouts that
// outer layers have set with [approvalwait.WithTimeout].
func (k *Keys) awaitStateChange(ctx context.Context, changed <-chan struct{}, timeout time.Duration) error {
	defer approvalwait.Begin(ctx)()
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
	case isOpen && c.Approved != 0 && request.Use.Equal(requested):
		return rankApprovedExactly
	case isOpen && c.Approved != 0:
		return rankApprovedBroadly
	case isOpen && request.Use.Equal(requested):
		return rankPending
	case c.Outcome == fsm.OutcomeDenied && request.Use.Equal(requested) && request.Reason == reason:
		return rankDenied
	}
	return rankNoMatch
}

// findRepeatedCeremony serves a request to approve a number of operations in advance. If an open
// ceremony already asks for the same operations, the request may be a retry, and findRepeatedCeremony
// returns that ceremony's ID.
//
// The state machine rejects a second open ceremony for the same operations. If the existing one has
// another reason or a shorter lifetime, or is partly used, it would not give the caller what was
// requested, so findRepeatedCeremony returns an error.
func (k *Keys) findRepeatedCeremony(view *fsm.View, requested *fsm.KeyUse,
	options ApprovalOptions) (id fsm.CeremonyID, found bool, err error) {
	now := k.currentLogTime(view)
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
			Message: fmt.Sprintf("ceremony %v, with the reason %q, is open for the same number of uses of key %s: "+
				"%d of %d uses are left, until %s",
				c.ID, request.Reason, requested.Name, requested.Uses()-len(c.Used), requested.Uses(),
				local.FromLogTime(c.Expires).Format(time.RFC3339)),
			Hint: fmt.Sprintf("to ask anew, let an operator end it first: nodectl ceremony deny %v", c.ID),
		}
	}
	return id, false, nil
}

// errNoCeremonyNeeded aborts the opening of a ceremony because the latest state already has a
// matching one, or no longer requires approvals for the key.
var errNoCeremonyNeeded = errors.New("there is a ceremony already")

// errRuleMissing aborts the opening of a ceremony because the latest state is missing the rule that
// this node has pinned, as happens after a restore from an older backup.
var errRuleMissing = errors.New("the log lacks the rule")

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
		existing, _ := findKeyUseCeremony(view, requested, options.Reason, k.currentLogTime(view))
		if existing != nil || k.isRuleRemoved(view, requested.Name) {
			return errNoCeremonyNeeded
		}
		request.Use = requested
		request.Rule = view.Rule(requested.Name).Ref()
		if request.Rule == nil {
			return &fsm.Error{
				Code: fsm.NotAllowed,
				Message: fmt.Sprintf("key %s needs approvals, and the log lacks its rule: see nodectl cluster status",
					requested.Name),
			}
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
		Code:    fsm.Expired,
		Message: fmt.Sprintf("the request to %s with key %s has ended without its approvals", use.Action, use.Name),
	}
}

// keyUseDeniedError returns the error for a key operation whose ceremony was denied.
func keyUseDeniedError(ceremony *fsm.Ceremony) error {
	return &api.Error{
		Code:    api.CodeNotAllowed,
		Message: fmt.Sprintf("ceremony %v was denied %s", ceremony.ID, ceremony.Detail),
		Hint:    "to ask again before it has expired, give another reason",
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
		Hint: fmt.Sprintf("approvers run nodectl ceremony approve %v; then send the same request again", ceremony.ID),
		Pending: &api.Pending{
			Ceremony:     ceremony.ID.String(),
			Approvals:    len(ceremony.Approvals),
			Needed:       needed,
			SecondsLeft:  int64(expiresIn / time.Second),
			WantsMessage: k.isAttachmentMissing(ceremony.ID),
		},
	}
}

// awaitRuleApproval requests and awaits the approvals that a key's rule requires for command, which
// is the case for enabling or deleting the key. It returns nil at once if none are missing. The
// state machine checks and consumes the approval when it applies the command.
func (k *Keys) awaitRuleApproval(ctx context.Context, command fsm.Command) error {
	command.Time = k.node.Now().UnixMilli()
	requested := fsm.MissingRuleApproval(k.node.View(), command)
	if requested == nil {
		return nil
	}
	_, _, err := k.requestAndAwaitApproval(ctx, requested)
	if err == nil && requested.Action == fsm.ActionDelete && requested.Ranges == "" {
		// During the wait, the program that embeds this node may have come to need the version for its
		// own Raft log (see [HostLogKeys]), so check that again. The program needs only the newest
		// version. A deletion by ranges of version numbers cannot include that one, so it is not
		// checked.
		err = k.checkNotActiveLogKey(ctx, requested.Name, requested.N)
	}
	return err
}
