package keys

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// This file has the changes to keys that involve only the replicated state, and no device. The state
// machine checks the caller's permissions when it applies the command. A change has a request ID,
// which makes retries idempotent. If the caller passes a zero ID, a new one is generated.

// SetDisabled disables key versions, or enables them if disable is false. ref is NAME@VERSION, or NAME
// for all versions of the key that are neither pending deletion nor destroyed.
func (k *Keys) SetDisabled(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, ref string, disable bool,
) error {
	return k.proposeChange(ctx, caller, requestID, ref, func(name string, version uint64) fsm.Body {
		return &fsm.KeyState{Name: name, Version: version, Disable: disable}
	})
}

// SetDisabledWithMark is like [Keys.SetDisabled], but lets a program undo its own change without enabling
// a version that somebody else has disabled. mark is a short string that the program chooses. Disabling
// stores the mark on the versions that were enabled until then. Enabling affects only the versions that
// still have that mark. See [fsm.KeyMarkedState].
func (k *Keys) SetDisabledWithMark(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, ref, mark string, disable bool,
) error {
	return k.proposeChange(ctx, caller, requestID, ref, func(name string, version uint64) fsm.Body {
		return &fsm.KeyMarkedState{Change: fsm.KeyState{Name: name, Version: version, Disable: disable}, Mark: mark}
	})
}

// innerKeyChange unwraps a command that has been wrapped to add a mark ([fsm.KeyMarkedState]) or a reason
// ([fsm.KeyReasoned]), so that the same checks apply with and without the wrapper. It returns any other
// body unchanged.
func innerKeyChange(body fsm.Body) fsm.Body {
	switch b := body.(type) {
	case *fsm.KeyMarkedState:
		return &b.Change
	case *fsm.KeyReasoned:
		return b.Inner()
	}
	return body
}

// withReason adds the caller's reason to a command that deletes or enables versions, so that the audit
// record includes the reason. It takes the reason from the [ApprovalOptions] in ctx, and wraps body in a
// [fsm.KeyReasoned]. It returns body unchanged for other commands, or if there is no reason.
func withReason(ctx context.Context, body fsm.Body) fsm.Body {
	reason := approvalOptionsFrom(ctx).Reason
	if reason == "" {
		return body
	}

	reason = text.Truncate(api.OneLine(reason), fsm.MaxReasonLen)
	switch b := body.(type) {
	case *fsm.KeyState:
		if !b.Disable {
			return &fsm.KeyReasoned{Reason: reason, State: b}
		}
	case *fsm.KeyDelete:
		return &fsm.KeyReasoned{Reason: reason, Delete: b}
	}
	return body
}

// withoutUnsupportedNote returns the body of command without the reason with which it deletes or the mark with which it
// disables, if the cluster's command version cannot store that note. It then logs the note instead. A dead member can
// hold a cluster below [fsm.MinLiveVersion], and that must not prevent taking a key out of use.
func (k *Keys) withoutUnsupportedNote(ctx context.Context, ref string, command fsm.Command) (fsm.Body, error) {
	var note slog.Attr
	switch b := command.Body.(type) {
	case *fsm.KeyReasoned:
		if b.Delete == nil {
			return b, nil // enabling grants access, so it can wait until its reason can be stored
		}
		note = slog.String("reason", b.Reason)
	case *fsm.KeyMarkedState:
		if !b.Change.Disable {
			return b, nil // without its mark, the command would also enable what others have disabled
		}
		note = slog.String("mark", text.Truncate(b.Mark, fsm.MaxMarkLen))
	default:
		return b, nil
	}
	if k.node.View().Supports(command) {
		return command.Body, nil
	}
	view, err := k.latestViewForChange(ctx) // the local state may merely be stale
	if err != nil || view.Supports(command) {
		return command.Body, err
	}
	k.node.Logger().Warn("keys: the cluster cannot store the reason or mark of a requested change; "+
		hints.For(cause.NotUpgraded), "key", ref, "caller", command.Actor.Who.String(), note)
	return innerKeyChange(command.Body), nil
}

// ScheduleDeletion schedules key versions for destruction after a waiting period. If after is zero,
// the waiting period in the cluster's policy applies.
//
// ref is NAME@VERSION, NAME for all versions, or a name with version ranges, such as "db@1-3,7".
func (k *Keys) ScheduleDeletion(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, ref string, after time.Duration,
) error {
	// The command counts in milliseconds, so a shorter period would be mistaken for zero.
	if after != 0 && after < time.Millisecond {
		return local.BadRequest("invalid deletion delay %v: must be at least 1ms, or 0 for the policy's delay", after)
	}
	ref, ranges, err := parseVersionRanges(ref)
	if err != nil {
		return err
	}
	return k.proposeChange(ctx, caller, requestID, ref, func(name string, version uint64) fsm.Body {
		return &fsm.KeyDelete{Name: name, Version: version, After: after.Milliseconds(), Ranges: ranges}
	})
}

// CancelDeletion cancels a pending deletion. ref is as in [Keys.ScheduleDeletion].
func (k *Keys) CancelDeletion(ctx context.Context, caller local.Caller, requestID fsm.RequestID, ref string) error {
	ref, ranges, err := parseVersionRanges(ref)
	if err != nil {
		return err
	}
	return k.proposeChange(ctx, caller, requestID, ref, func(name string, version uint64) fsm.Body {
		return &fsm.KeyUndelete{Name: name, Version: version, Ranges: ranges}
	})
}

// parseVersionRanges splits a reference such as "db@1-3,7" into the key's name and the ranges, which it
// validates. If ref has no ranges, it is returned unchanged.
func parseVersionRanges(ref string) (string, fsm.VersionRanges, error) {
	ref, ranges := fsm.CutVersionRanges(ref)
	if ranges == "" {
		return ref, "", nil
	}
	// Check only the syntax, by passing an upper bound that no version number reaches. The state machine
	// compares the ranges with the key's versions.
	if err := ranges.CheckBelow(math.MaxUint64); err != nil {
		return "", "", err
	}
	return ref, ranges, nil
}

// SetLabels replaces all labels of the named key.
func (k *Keys) SetLabels(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, name string, labels map[string]string,
) error {
	body := &fsm.KeyLabels{Name: name, Labels: SortedLabels(labels)}
	return k.proposeChange(ctx, caller, requestID, name, func(string, uint64) fsm.Body { return body })
}

// SortedLabels returns labels in the form that the state machine requires.
func SortedLabels(labels map[string]string) (sorted []fsm.Label) {
	for _, name := range slices.Sorted(maps.Keys(labels)) {
		sorted = append(sorted, fsm.Label{Key: name, Value: labels[name]})
	}
	return sorted
}

// proposeChange proposes the command that buildBody returns for the name and version number in ref.
// The number is 0 if ref has none. If the key's approval rule or dual control requires approvals for
// the command, proposeChange requests them first.
func (k *Keys) proposeChange(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, ref string,
	buildBody func(name string, version uint64) fsm.Body,
) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	name, version, err := SplitVersion(ref)
	if err != nil {
		return err
	}
	if caller.Kind == local.CallerSocket {
		// The machine's administrator, on the Unix socket, has no access to keys, so Authorise always fails.
		return k.node.Authorise(k.node.View(), caller, fsm.Manage, name)
	}

	command := k.node.NewCommand(caller, requestID, buildBody(name, version))
	if err := k.CheckChange(ctx, command.Body); err != nil {
		return err
	}
	if err := k.awaitRuleApproval(ctx, command); err != nil {
		return err
	}
	command.Body = withReason(ctx, command.Body)
	if command.Body, err = k.withoutUnsupportedNote(ctx, ref, command); err != nil {
		return err
	}
	// A permit is the operators' approval under dual control. It is separate from the key's rule.
	return k.ProposeWithPermit(ctx, command, func() error {
		ctx, cancel := local.WithProposeTimeout(ctx)
		defer cancel()
		_, err := k.node.Propose(ctx, command)
		return err
	})
}

// CheckChange applies the checks that the state machine cannot, because they depend on what nodes know
// locally. It returns nil for a command that does not enable, disable, delete or schedule key versions.
//
//   - If the host program has declared that it encrypts its own Raft log with a key, the key's newest
//     version must not be disabled or deleted, since the program could then neither write nor start.
//   - The key that wraps the host program's data keys must not lose its last version.
//   - A restore can drop a key's approval rule from the state, until a node that has pinned the rule
//     adds it again. Meanwhile the key must not be enabled, deleted or given a schedule, since the state
//     machine would require no approvals. CheckChange waits for the rule as long as the [ApprovalOptions]
//     in ctx allow.
func (k *Keys) CheckChange(ctx context.Context, body fsm.Body) error {
	ruleKeyName := fsm.RuleKeyName(body) // empty unless the command enables or deletes versions
	subjectToRule := ruleKeyName != ""

	name := ruleKeyName
	var version uint64     // 0 if the command specifies no single version
	var mayStopNewest bool // the command may make the newest version unusable
	switch b := innerKeyChange(body).(type) {
	case *fsm.KeyState:
		name, version = b.Name, b.Version
		mayStopNewest = b.Disable
	case *fsm.KeyDelete:
		name, version = b.Name, b.Version
		mayStopNewest = b.Ranges == "" // version ranges cannot include the newest version
	case *fsm.KeySchedule:
		name, subjectToRule = b.Name, b.Every != 0
	}
	if !mayStopNewest && !subjectToRule {
		return nil
	}

	if err := k.CheckReady(); err != nil {
		return err
	}
	if mayStopNewest {
		if err := k.checkNotActiveLogKey(ctx, name, version); err != nil {
			return err
		}
	}
	if subjectToRule {
		if err := k.awaitRuleRestored(ctx, name); err != nil {
			return err
		}
	}
	if deletion, ok := innerKeyChange(body).(*fsm.KeyDelete); ok {
		return k.checkKeepsDataKeys(k.node.View(), deletion) // awaitRuleRestored has brought the view up to date
	}
	return nil
}

// checkKeepsDataKeys refuses a deletion that would leave no version of the key that wraps the host program's data keys.
// They could then not be rewrapped, and all of the program's values would become unreadable at once.
func (k *Keys) checkKeepsDataKeys(view *fsm.View, deletion *fsm.KeyDelete) error {
	dataKeys, key, ok := k.node.HostDataKeys(view)
	if !ok || key.Name != deletion.Name || view.KeyDeleted(key) {
		return nil
	}
	selectsAll := deletion.Version == 0 && deletion.Ranges == ""
	counts, total := dataKeys.CountByVersion(), 0
	for version := range view.Versions(key.ID) {
		isSelected := selectsAll || version.N == deletion.Version || deletion.Ranges.Has(version.N)
		if !isSelected && !version.State.Deleted() {
			return nil
		}
		if version.State.Live() {
			total += counts[version.N]
		}
	}
	if total == 0 {
		return nil
	}
	return cause.WrapsDataKeys.Wrap(&fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"key %s wraps %s of the host program, whose values would all be lost without it",
		key.Name, words.Count(total, "data key"))}, key.Name)
}

// DestroyExcept lets an operator stop waiting for the given nodes when a version is destroyed. Normally,
// nodes must confirm that they have erased the version from their devices, and DestroyExcept waives the
// confirmations of these nodes. ref is NAME@VERSION, or NAME for the newest version. See
// [fsm.DestroyExcept].
func (k *Keys) DestroyExcept(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, ref string, nodes []dkek.NodeID, reason string,
) error {
	key, version, err := k.Find(ctx, ref)
	if err != nil {
		return err
	}
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	_, err = k.node.Propose(ctx, k.node.NewCommand(caller, requestID, &fsm.DestroyExcept{
		Items:  []fsm.VersionRef{{Key: key.ID, N: version.N}},
		Nodes:  nodes,
		Reason: reason,
	}))
	return err
}
