package local

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// The cluster's command version determines which formats may be written to the log. It rises only to a version that
// every member supports, and builds that do not support it can then no longer run as members.
//
// The leader raises the version by itself as far as [fsm.MinLiveVersion].
// A cluster with older data is therefore below that floor only for seconds, unless a member is dead. Other packages
// assume the floor, and [Node.Propose] refuses what a cluster below it cannot store.
//
// Higher versions require [Node.UpgradeCommandVersion], which an operator requests. A request that depends on one of
// those first calls [Node.RequireCommandVersion].

const (
	// versionCheckInterval is how often the leader checks whether it can raise the command version.
	// It also checks whenever the leadership, the member table or the cluster's settings change.
	versionCheckInterval = 10 * time.Second

	// versionRecordTimeout is how long a raise waits for a member that has just started with a new build to record
	// that in the replicated state.
	versionRecordTimeout = 10 * time.Second
)

// RequireCommandVersion fails with [fsm.WrongState] unless the cluster's command version is at least version. The
// message names feature, a phrase such as "--not-lost", as what is unavailable. The call requires a quorum.
func (n *Node) RequireCommandVersion(ctx context.Context, version uint64, feature string) error {
	view, err := n.LatestView(ctx)
	if err != nil || view.CommandVersion() >= version {
		return err
	}
	return cause.CommandVersionTooLow.Wrap(WrongState(
		"%s requires command version %d, but the cluster is at %d", feature, version, view.CommandVersion()))
}

// RaiseToFloor returns nil once the cluster is at [fsm.MinLiveVersion], and raises older data to that version if
// necessary. It fails with [fsm.WrongState] if a member prevents that. A safety check that old versions cannot
// support must call it first.
func (n *Node) RaiseToFloor(ctx context.Context) error {
	if n.View().CommandVersion() >= fsm.MinLiveVersion {
		return nil
	}
	return n.raiseCommandVersion(ctx, n.SelfCaller(), fsm.MinLiveVersion)
}

// raiseToFloorFor calls [Node.RaiseToFloor] if command is too new for the older data with which the cluster has
// started. Commands that the old version supports are not held up, because the removal of a dead member is one of them.
func (n *Node) raiseToFloorFor(ctx context.Context, command fsm.Command) error {
	view := n.View()
	if view.CommandVersion() >= fsm.MinLiveVersion {
		return nil
	}
	if command.Time == 0 { // the leader sets it only later; command is a copy
		command.Time = n.CurrentLogTime(view)
	}
	if !view.NeedsLiveVersion(command) {
		return nil
	}
	return n.RaiseToFloor(ctx)
}

// StartVersionRaiser starts a goroutine that raises the command version as far as [fsm.MinLiveVersion] whenever
// this node is the leader.
func (n *Node) StartVersionRaiser(membership *Membership) {
	stateChanged := membership.State.Watch(fsm.TableMembers, fsm.TableCluster)
	n.Go(func(ctx context.Context) {
		for {
			leaderChanged := membership.Log.LeaderChanged()
			view := n.View()
			if target := min(view.CommonVersion(), fsm.MinLiveVersion); n.IsLeader() && view.CommandVersion() < target {
				if err := n.raiseCommandVersion(ctx, n.SelfCaller(), target); err != nil && ctx.Err() == nil {
					n.Logger().Info("cannot upgrade the cluster's command version yet, will retry", "reason", err)
				}
			}

			select {
			case <-ctx.Done():
				return
			case <-stateChanged:
			case <-leaderChanged:
			case <-time.After(versionCheckInterval):
			}
		}
	})
}

// raiseCommandVersion raises the cluster's command version to at least target, on behalf of caller. It fails with
// [fsm.WrongState] unless every member supports that version.
func (n *Node) raiseCommandVersion(ctx context.Context, caller Caller, target uint64) error {
	view, err := n.LatestView(ctx)
	if err != nil {
		return err
	}
	if _, exists := view.Cluster(); !exists {
		return ErrNoCluster
	}
	if view.CommandVersion() >= target {
		return nil
	}
	if err := n.awaitMemberSupport(ctx, target); err != nil {
		return err
	}

	// Without the lock, concurrent callers would propose each step several times.
	if err := n.versionRaiseLock.Acquire(ctx); err != nil {
		return err
	}
	defer n.versionRaiseLock.Release()
	for next := n.View().CommandVersion() + 1; next <= target; next = n.View().CommandVersion() + 1 {
		if err := n.proposeVersionRaise(ctx, caller, next); err != nil {
			return err
		}
	}
	return nil
}

// awaitMemberSupport polls the members, and returns an error that names those that do not support target. It waits
// briefly for a member that reports its support, but has yet to record that in the replicated state.
//
// A member that does not respond is judged by the state alone. It must not block the raise if it has recorded its
// support, because its repair may require the new version.
func (n *Node) awaitMemberSupport(ctx context.Context, target uint64) error {
	membership, err := n.Membership()
	if err != nil {
		return err
	}
	n.PollMembers(ctx, n.View()) // a member may just have restarted with another build
	timeout := time.After(versionRecordTimeout)
	for {
		changed := membership.State.Changed() // before reading the state, so that no change is missed
		view := n.View()
		var outdated, unrecorded []string
		for _, m := range SortedMembers(view) {
			switch reported := n.ReportedMaxVersion(m); {
			case reported >= target && m.ReadsTo < target:
				unrecorded = append(unrecorded, m.Name)
			case m.ReadsTo < target || (reported != 0 && reported < target):
				outdated = append(outdated, m.Name)
			}
		}
		if len(outdated) > 0 {
			return outdatedMembersError(view, target, outdated)
		}
		if len(unrecorded) == 0 {
			return nil
		}
		select {
		case <-changed:
		case <-timeout:
			return outdatedMembersError(view, target, unrecorded)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func outdatedMembersError(view *fsm.View, target uint64, names []string) error {
	kind := cause.MembersOutdated
	if target <= fsm.MinLiveVersion { // an upgrade would also enable a version that the operators may not want yet
		kind = cause.MembersBelowFloor
	}
	return kind.Wrap(WrongState(
		"the cluster is at command version %d, and these members have not reported that they support version %d: %s",
		view.CommandVersion(), target, strings.Join(names, ", ")))
}

// proposeVersionRaise proposes, on behalf of caller, to raise the command version to version, which
// must be one above the active version. It also succeeds if another node has raised the version first.
func (n *Node) proposeVersionRaise(ctx context.Context, caller Caller, version uint64) error {
	_, err := n.Propose(ctx, n.NewCommand(caller, NewRequestID(), &fsm.VersionRaise{Version: version}))
	if errors.Is(err, fsm.WrongState) {
		if view, readErr := n.LatestView(ctx); readErr == nil && view.CommandVersion() >= version {
			return nil
		}
	}
	if err != nil {
		return err
	}
	n.Logger().Info("upgraded the cluster's command version; nodes can no longer run builds that predate it",
		"from", version-1, "to", version)
	return nil
}

// ReportedMaxVersion returns the highest command version that m supports according to its status
// report. It returns 0 if m is another member and did not send a report when it was last polled.
func (n *Node) ReportedMaxVersion(m *fsm.Member) uint64 {
	if cached := n.CachedReport(m.ID); m.ID != n.ID() && !cached.responded {
		return 0
	}
	return n.MemberStatus(m.ID).MaxCommandVersion
}

// MaxCommandVersion returns the highest command version that this node supports.
func (n *Node) MaxCommandVersion() uint64 { return n.maxCommandVersion.Load() }

// SetMaxVersionForTest overrides [Node.MaxCommandVersion], so that a test can imitate another build.
func (n *Node) SetMaxVersionForTest(version uint64) { n.maxCommandVersion.Store(version) }
