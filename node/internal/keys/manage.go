package keys

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// SetDisabled enables or disables the key or version that ref names.
func (k *Keys) SetDisabled(ctx context.Context, caller local.Caller, request fsm.RequestID, ref string, disable bool) error {
	return k.proposeChange(ctx, caller, request, ref, func(name string, version uint64) fsm.Body {
		return &fsm.KeyState{Name: name, Version: version, Disable: disable}
	})
}

// SetDisabledWithMark is SetDisabled with a mark: see [fsm.KeyMarkedState].
func (k *Keys) SetDisabledWithMark(ctx context.Context, caller local.Caller, request fsm.RequestID, ref, mark string, disable bool) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	if err := k.awaitMarkSupport(ctx); err != nil {
		return err
	}
	return k.proposeChange(ctx, caller, request, ref, func(name string, version uint64) fsm.Body {
		return &fsm.KeyMarkedState{Change: fsm.KeyState{Name: name, Version: version, Disable: disable}, Mark: mark}
	})
}

// awaitMarkSupport waits for the command version of marks. While a member cannot read that, it refuses at
// once, so that the caller still has the time to disable without a mark.
func (k *Keys) awaitMarkSupport(ctx context.Context) error {
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return err
	}
	since := fsm.MinCommandVersion(fsm.KindKeyMarkedState)
	if cluster, ok := view.Cluster(); ok && cluster.Version >= since {
		return nil
	}
	for m := range view.Members() {
		if m.ReadsTo < since {
			return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("marks take command version %d: upgrade the members that status names", since)}
		}
	}
	return k.node.AwaitKindSupport(ctx, fsm.KindKeyMarkedState, "marks")
}

// innerKeyChange returns the change in a KeyMarkedState or KeyReasoned, whose guards are the same, and any other body as it is.
func innerKeyChange(body fsm.Body) fsm.Body {
	switch b := body.(type) {
	case *fsm.KeyMarkedState:
		return &b.Change
	case *fsm.KeyReasoned:
		return b.Inner()
	}
	return body
}

// withReason adds the caller's reason to a command that enables or deletes, if the cluster can record it.
func (k *Keys) withReason(ctx context.Context, body fsm.Body) fsm.Body {
	reason := approvalOptionsFrom(ctx).Reason
	if cluster, ok := k.node.View().Cluster(); !ok || reason == "" || cluster.Version < fsm.MinCommandVersion(fsm.KindKeyReasoned) {
		return body
	}
	reasoned := &fsm.KeyReasoned{Reason: text.Clip(api.OneLine(reason), fsm.MaxReasonLen)}
	if state, ok := body.(*fsm.KeyState); ok && !state.Disable {
		reasoned.State = state
	} else if reasoned.Delete, ok = body.(*fsm.KeyDelete); !ok {
		return body
	}
	return reasoned
}

// ScheduleDeletion schedules the destruction of the key or versions that ref names. If after is 0, the policy's wait applies.
func (k *Keys) ScheduleDeletion(ctx context.Context, caller local.Caller, request fsm.RequestID, ref string, after time.Duration) error {
	if after < 0 || after > 0 && after < time.Millisecond {
		return local.BadRequest("delete after %v: want a millisecond or more, or 0 for the policy's wait", after)
	}
	ref, ranges, err := k.parseVersionRanges(ctx, ref)
	if err != nil {
		return err
	}
	return k.proposeChange(ctx, caller, request, ref, func(name string, version uint64) fsm.Body {
		return &fsm.KeyDelete{Name: name, Version: version, After: after.Milliseconds(), Ranges: ranges}
	})
}

// CancelDeletion cancels a destruction that Remove has scheduled.
func (k *Keys) CancelDeletion(ctx context.Context, caller local.Caller, request fsm.RequestID, ref string) error {
	ref, ranges, err := k.parseVersionRanges(ctx, ref)
	if err != nil {
		return err
	}
	return k.proposeChange(ctx, caller, request, ref, func(name string, version uint64) fsm.Body {
		return &fsm.KeyUndelete{Name: name, Version: version, Ranges: ranges}
	})
}

// parseVersionRanges is fsm.CutVersionRanges that refuses malformed ranges, and all below their command version.
func (k *Keys) parseVersionRanges(ctx context.Context, ref string) (string, fsm.VersionRanges, error) {
	ref, ranges := fsm.CutVersionRanges(ref)
	if err := k.CheckReady(); err != nil || ranges == "" {
		return ref, "", err
	}
	if err := ranges.CheckBelow(math.MaxUint64); err != nil {
		return "", "", err
	}
	return ref, ranges, k.node.AwaitCommandVersion(ctx, fsm.VersionRangesSince, "ranges of versions")
}

// SetLabels replaces the labels of a key.
func (k *Keys) SetLabels(ctx context.Context, caller local.Caller, request fsm.RequestID, name string, labels map[string]string) error {
	body := &fsm.KeyLabels{Name: name}
	for _, label := range slices.Sorted(maps.Keys(labels)) {
		body.Labels = append(body.Labels, fsm.Label{Key: label, Value: labels[label]})
	}
	return k.proposeChange(ctx, caller, request, name, func(string, uint64) fsm.Body { return body })
}

// proposeChange proposes a change that needs no device.
func (k *Keys) proposeChange(ctx context.Context, caller local.Caller, request fsm.RequestID, ref string, body func(name string, version uint64) fsm.Body) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	name, version, err := SplitVersion(ref)
	if err != nil {
		return err
	}
	if caller.Kind == local.CallerSocket {
		return k.node.Authorise(k.node.View(), caller, fsm.Manage, name)
	}
	command := k.node.NewCommand(caller, request, body(name, version))
	if err := k.CheckChange(ctx, command.Body); err != nil {
		return err
	}
	if err := k.awaitRuleApproval(ctx, command); err != nil {
		return err
	}
	command.Body = k.withReason(ctx, command.Body)
	return k.ProposeWithPermit(ctx, command, func() error {
		ctx, cancel := local.WithProposeTimeout(ctx)
		defer cancel()
		_, err := k.node.Propose(ctx, command)
		return err
	})
}

// CheckChange has the guards of a change of a key that the state cannot have: the program around this
// node may need the key for its log, and after a restore the log may lack the key's rule. It returns nil
// for every other command.
func (k *Keys) CheckChange(ctx context.Context, body fsm.Body) error {
	name := fsm.RuleKeyName(body)
	needsRule := name != ""
	var version uint64
	var stops bool
	switch b := innerKeyChange(body).(type) {
	case *fsm.KeyState:
		name, version, stops = b.Name, b.Version, b.Disable
	case *fsm.KeyDelete:
		name, version, stops = b.Name, b.Version, b.Ranges == "" // no range has the newest version
	}
	if !stops && !needsRule {
		return nil
	}
	err := k.CheckReady()
	if err == nil && stops {
		err = k.checkNotActiveLogKey(ctx, name, version)
	}
	if err == nil && needsRule {
		err = k.awaitRuleRestored(ctx, name)
	}
	return err
}

// DestroyExcept declares a version destroyed although some devices have not confirmed it, at an
// operator's request.
func (k *Keys) DestroyExcept(ctx context.Context, caller local.Caller, request fsm.RequestID, ref string, nodes []dkek.NodeID, reason string) error {
	key, version, err := k.Find(ctx, ref)
	if err != nil {
		return err
	}
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	_, err = k.node.Propose(ctx, k.node.NewCommand(caller, request, &fsm.DestroyExcept{
		Items: []fsm.VersionRef{{Key: key.ID, N: version.N}}, Nodes: nodes, Reason: reason,
	}))
	return err
}
