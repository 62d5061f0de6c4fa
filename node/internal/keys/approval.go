package keys

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A key can have an approval rule, under which a number of approvers must agree before the key is
// used, enabled or deleted. This file obtains those approvals.
//
// The node that receives the request opens a ceremony: a record in the replicated state that
// describes the action (an [fsm.KeyUse]) and collects the approvers' signatures. The caller either
// waits for them, or receives an "unapproved" error and repeats its request later. A repeated
// request is matched to its ceremony by content, so the caller does not have to name the ceremony.
// See approval_ceremony.go for how a ceremony is found, opened and awaited.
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

// ruleRequiringApproval returns the rule under which an operation must be approved. It returns nil if
// the key requires no approvals, or if verb is Encrypt. It returns an error if the rule cannot be
// pinned, or if view contradicts the rules that this node has pinned.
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
		return cause.OtherUseApproved.Wrap(&fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf("ceremony %v approved a different key operation, so this one was refused",
				approved.Ceremony),
		}, approved.Ceremony)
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
	if !errors.Is(err, fsm.WrongState) {
		return false, err
	}
	view, viewErr := k.node.LatestView(ctx)
	if viewErr != nil {
		return false, err
	}
	ceremony, ok := view.Ceremony(id)
	closed = ok && ceremony.Outcome != fsm.OutcomeOpen
	return closed, err
}

// awaitRuleApproval requests and awaits the approvals that a key's rule requires for command, which
// is the case for enabling or deleting the key. It returns nil at once if none are missing. The
// state machine checks and consumes the approval when it applies the command.
func (k *Keys) awaitRuleApproval(ctx context.Context, command fsm.Command) error {
	command.Time = k.node.AgreedTime().UnixMilli()
	requested := fsm.MissingRuleApproval(k.node.View(), command)
	if requested == nil {
		return nil
	}
	if _, _, err := k.requestAndAwaitApproval(ctx, requested); err != nil {
		return err
	}

	// A host program can encrypt its Raft log with the newest version of a key, which must then not be
	// deleted (see [HostLogKeys]). That is checked again, because the state may have changed during the
	// wait. A deletion by ranges of version numbers cannot include the newest version.
	if requested.Action == fsm.ActionDelete && requested.Ranges == "" {
		return k.checkNotActiveLogKey(ctx, requested.Name, requested.N)
	}
	return nil
}
