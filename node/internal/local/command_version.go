package local

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// The cluster's command version determines which formats may be written to the log. During a
// rolling upgrade, it must stay at a version that every member supports. Once all of them support
// the next one, the leader raises the version, and older builds can no longer run as members.
//
// The leader does this automatically only up to the enabled version ([Node.enabledVersion]), which is
// initially [fsm.MinLiveVersion]. Higher versions require [Node.UpgradeCommandVersion], which an
// operator requests. Only in a newly created cluster does the node call it unprompted.
//
// After such an upgrade, each node records the new version in [enabledVersionFile], and treats it as
// enabled. If a restore from an old backup lowers the version, the leader can thus raise it again by itself.
//
// A request that depends on a newer format first waits for its version with [Node.AwaitCommandVersion].

const (
	// versionCheckInterval is how often the leader checks whether it can raise the command version.
	// It also checks whenever the leadership, the member table or the cluster's settings change.
	versionCheckInterval = 10 * time.Second

	// versionRetryDelay is the initial delay before a check that failed with errVersionUnconfirmed is
	// retried. It exceeds reportTTL, for which the members' status reports are cached, so that the
	// retry polls the members again.
	versionRetryDelay = 2 * reportTTL
)

// errVersionUnconfirmed indicates that all members support the next command version according to
// the replicated state, but that one of them did not confirm this when it was polled.
var errVersionUnconfirmed = errors.New("a member has not confirmed that it supports the next command version")

// StartVersionRaiser starts a goroutine that raises the command version as far as possible whenever
// this node is the leader. On every node, the goroutine also keeps [enabledVersionFile] up to date.
func (n *Node) StartVersionRaiser(membership *Membership) {
	stateChanged := membership.State.Watch(fsm.TableMembers, fsm.TableCluster)
	replicatedLog := membership.Log
	n.loadEnabledVersion(membership)
	n.Go(func(ctx context.Context) {
		backoff := versionRetryDelay
		for {
			leaderChanged := replicatedLog.LeaderChanged()
			n.saveEnabledVersion(membership)
			err := n.raiseVersionIfLeader(ctx)

			delay := versionCheckInterval
			switch {
			case errors.Is(err, errVersionUnconfirmed):
				delay = backoff
				backoff = min(2*backoff, versionCheckInterval)
			case err != nil && ctx.Err() == nil:
				n.config.Logger.Info("cannot upgrade the cluster's command version yet, will retry", "reason", err)
			}

			select {
			case <-ctx.Done():
				return
			case <-stateChanged:
				backoff = versionRetryDelay
			case <-leaderChanged:
				backoff = versionRetryDelay
			case <-time.After(delay):
			}
		}
	})
}

// raiseVersionIfLeader raises the command version one step at a time, for as long as this node is
// the leader and the next version is both enabled and supported by every member.
func (n *Node) raiseVersionIfLeader(ctx context.Context) error {
	for {
		// CommonVersion is the highest version that all members support according to the state.
		view := n.View()
		cluster, ok := view.Cluster()
		if !ok || !n.IsLeader() || cluster.Version >= min(view.CommonVersion(), n.enabledVersion()) {
			return nil
		}

		// The state may be out of date: a member that is down may have been downgraded, and could
		// not start again after the raise. So every member must also confirm its support now.
		n.RefreshReports(ctx, view)
		for m := range view.Members() {
			if n.reportedMaxVersion(m) <= cluster.Version {
				return errVersionUnconfirmed
			}
		}

		if err := n.proposeVersionRaise(ctx, n.SelfCaller(), cluster.Version+1); err != nil {
			return err
		}
	}
}

// proposeVersionRaise proposes, on behalf of caller, to raise the command version to version, which
// must be one above the active version.
func (n *Node) proposeVersionRaise(ctx context.Context, caller Caller, version uint64) error {
	command := n.NewCommand(caller, NewRequestID(), &fsm.VersionRaise{Version: version})
	if _, err := n.Propose(ctx, command); err != nil {
		return err
	}
	n.config.Logger.Info("upgraded the cluster's command version; nodes can no longer run builds that predate it",
		"from", version-1, "to", version)
	return nil
}

// versionWaitTimeout is how long a request waits for the command version to rise by one step. It
// exceeds versionCheckInterval because a leader that runs an older release may take only one step
// per check.
const versionWaitTimeout = versionCheckInterval + 5*time.Second

// AwaitKindSupport calls [Node.AwaitCommandVersion] for the version that introduced a kind of command.
func (n *Node) AwaitKindSupport(ctx context.Context, kind fsm.Kind, feature string) error {
	return n.AwaitCommandVersion(ctx, fsm.MinCommandVersion(kind), feature)
}

// AwaitCommandVersion waits until the cluster's command version is at least version. It requires a
// quorum. Waiting helps when the leader is about to raise the version, as just after a node has joined.
//
// It fails with [fsm.WrongState] if operators have not enabled the version, or if the version stops
// rising, as when a member is down or does not support it. The message names feature, a phrase such as
// "dual control", as what is unavailable.
func (n *Node) AwaitCommandVersion(ctx context.Context, version uint64, feature string) error {
	if _, err := n.LatestView(ctx); err != nil {
		return err
	}
	return n.awaitVersionLocally(ctx, version, feature)
}

// UpgradeNewCluster raises a cluster that this node has just created to the highest command version
// that the node supports. It waits for the automatic raises, and then performs the remaining ones
// itself, unless the cluster turns out to have a DKEK already.
func (n *Node) UpgradeNewCluster(ctx context.Context) error {
	lastAutomatic := min(n.MaxCommandVersion(), fsm.MinLiveVersion)
	if err := n.awaitVersionLocally(ctx, lastAutomatic, "all features of this build"); err != nil {
		return err
	}
	view, err := n.LatestView(ctx)
	if err != nil {
		return err
	}
	// An existing cluster can reach this point too. A host program may request the creation of the cluster at
	// every start. Until the node has applied its log, that looks like the retry of an interrupted creation.
	// A DKEK shows that the cluster is not new after all, so only operators may upgrade it.
	if _, hasDKEK := view.ProvenSharing(); hasDKEK {
		return nil
	}
	_, err = n.UpgradeCommandVersion(ctx, n.SelfCaller())
	return err
}

// awaitVersionLocally is like [Node.AwaitCommandVersion], but watches the local state without first
// bringing it up to date.
func (n *Node) awaitVersionLocally(ctx context.Context, version uint64, feature string) error {
	membership, err := n.Membership()
	if err != nil {
		return err
	}
	timer := time.NewTimer(versionWaitTimeout)
	defer timer.Stop()

	var highestSeen uint64
	for {
		changed := membership.Log.AppliedChanged() // before reading the state, so that no change is missed
		cluster, ok := n.View().Cluster()
		switch {
		case !ok:
			return ErrNoCluster
		case cluster.Version >= version:
			return nil
		case version > n.enabledVersion():
			return &fsm.Error{
				Code: fsm.WrongState,
				Message: fmt.Sprintf("the cluster is at command version %d, which does not support %s: "+
					"once all members have this build, run nodectl cluster upgrade",
					cluster.Version, feature),
			}
		case cluster.Version > highestSeen:
			// The timeout applies to each step separately.
			highestSeen = cluster.Version
			timer.Reset(versionWaitTimeout)
		}

		select {
		case <-changed:
		case <-timer.C:
			return &fsm.Error{
				Code: fsm.WrongState,
				Message: fmt.Sprintf("the cluster is at command version %d, which does not support %s: "+
					"upgrade the members that the cluster status lists as outdated", cluster.Version, feature),
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// reportedMaxVersion returns the highest command version that m supports according to its status
// report. It returns 0 if m is another member and did not send a report when it was last polled.
func (n *Node) reportedMaxVersion(m *fsm.Member) uint64 {
	if cached := n.CachedReport(m.ID); m.ID != n.ID() && !cached.responded {
		return 0
	}
	return n.MemberStatus(m.ID).MaxCommandVersion
}

// MaxCommandVersion returns the highest command version that this node supports.
func (n *Node) MaxCommandVersion() uint64 { return n.maxCommandVersion.Load() }

// SetMaxVersionForTest overrides [Node.MaxCommandVersion], so that a test can imitate another build.
func (n *Node) SetMaxVersionForTest(version uint64) { n.maxCommandVersion.Store(version) }
