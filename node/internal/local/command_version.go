package local

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

const (
	// versionCheckInterval is how often a leader checks whether all members read a later command version. It
	// also checks when it gets the lead, and at every change of the table of members.
	versionCheckInterval = 10 * time.Second
	// versionRetryDelay is when it asks again if the state says so and a member has not confirmed it. The
	// member's last answer has expired by then.
	versionRetryDelay = 2 * reportTTL
)

// errVersionUnconfirmed: the state says that all members read the next command version, but one of them
// does not answer, or answers otherwise.
var errVersionUnconfirmed = errors.New("a member has not confirmed that it reads the next command version")

// StartVersionRaiser raises the command version while this node leads, as soon as every member reads
// the next one, up to the version that is enabled. A build that does not read the new version cannot come back.
func (n *Node) StartVersionRaiser(m *Membership) {
	members, log := m.State.Watch(fsm.TableMembers, fsm.TableCluster), m.Log
	n.loadEnabledVersion(m)
	n.Go(func(ctx context.Context) {
		pause := versionRetryDelay
		for {
			leader := log.LeaderChanged()
			next := versionCheckInterval
			n.saveEnabledVersion(m)
			if err := n.raiseVersionIfLeader(ctx); errors.Is(err, errVersionUnconfirmed) {
				next, pause = pause, min(2*pause, versionCheckInterval)
			} else if err != nil && ctx.Err() == nil {
				n.config.Logger.Info("the command version could not be raised yet", "reason", err)
			}
			select {
			case <-ctx.Done():
				return
			case <-members:
				pause = versionRetryDelay
			case <-leader:
				pause = versionRetryDelay
			case <-time.After(next):
			}
		}
	})
}

// raiseVersionIfLeader proposes one command version after the other, while this node leads, the state says
// that every member reads the next one, and every member confirms it now. The state alone may be out
// of date: an older build may have been put back, and not have started yet.
func (n *Node) raiseVersionIfLeader(ctx context.Context) error {
	for {
		view := n.View()
		cluster, ok := view.Cluster()
		if !ok || !n.IsLeader() || cluster.Version >= min(view.CommonVersion(), n.enabledVersion()) {
			return nil
		}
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

func (n *Node) proposeVersionRaise(ctx context.Context, caller Caller, version uint64) error {
	if _, err := n.Propose(ctx, n.NewCommand(caller, NewRequestID(), &fsm.VersionRaise{Version: version})); err != nil {
		return err
	}
	n.config.Logger.Info("the command version is raised: builds that do not read it cannot come back", "from", version-1, "to", version)
	return nil
}

// versionWaitTimeout is how long a request waits for the next command version. A leader of a released
// build raises the version by only one at each check.
const versionWaitTimeout = versionCheckInterval + 5*time.Second

// AwaitKindSupport waits for the command version that introduced a kind. It refuses if the version
// does not come because some member does not read it, or operators have not enabled it.
func (n *Node) AwaitKindSupport(ctx context.Context, kind fsm.Kind, what string) error {
	return n.AwaitCommandVersion(ctx, fsm.MinCommandVersion(kind), what)
}

// AwaitCommandVersion is AwaitKindSupport for a field that a later version added to a kind.
func (n *Node) AwaitCommandVersion(ctx context.Context, version uint64, what string) error {
	if _, err := n.LatestView(ctx); err != nil {
		return err
	}
	return n.awaitVersionLocally(ctx, version, what)
}

// UpgradeNewCluster gives a new cluster the newest command version of its first node. It leaves a cluster with a DKEK as it
// is: a node that has not read its log yet takes a repeated Init for an interrupted one.
func (n *Node) UpgradeNewCluster(ctx context.Context) error {
	if err := n.awaitVersionLocally(ctx, min(n.MaxCommandVersion(), fsm.MaxAutoUpgradeVersion), "all commands of this build"); err != nil {
		return err
	}
	view, err := n.LatestView(ctx)
	if err != nil {
		return err
	}
	if _, inUse := view.ProvenSharing(); inUse {
		return nil
	}
	_, err = n.UpgradeCommandVersion(ctx, n.SelfCaller())
	return err
}

func (n *Node) awaitVersionLocally(ctx context.Context, version uint64, what string) error {
	m, err := n.Membership()
	if err != nil {
		return err
	}
	timeout := time.NewTimer(versionWaitTimeout)
	defer timeout.Stop()
	var reached uint64
	for {
		changed := m.Log.AppliedChanged()
		cluster, ok := n.View().Cluster()
		switch {
		case !ok:
			return ErrNoCluster
		case cluster.Version >= version:
			return nil
		case version > n.enabledVersion():
			return &fsm.Error{
				Code: fsm.WrongState,
				Message: fmt.Sprintf("the cluster is at command version %d, which does not have %s yet: "+
					"once all members run this build, enable it with nodectl cluster upgrade", cluster.Version, what),
			}
		case cluster.Version > reached:
			reached = cluster.Version
			timeout.Reset(versionWaitTimeout)
		}
		select {
		case <-changed:
		case <-timeout.C:
			return &fsm.Error{
				Code: fsm.WrongState,
				Message: fmt.Sprintf("the cluster is at command version %d, which does not have %s yet: upgrade the members that status names",
					cluster.Version, what),
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// reportedMaxVersion is the newest command version that a member says it reads now; zero if it does not
// answer.
func (n *Node) reportedMaxVersion(m *fsm.Member) uint64 {
	if last := n.CachedReport(m.ID); m.ID != n.ID() && !last.responded {
		return 0
	}
	return n.MemberStatus(m.ID).MaxCommandVersion
}

// MaxCommandVersion is the newest command version that this node reads.
func (n *Node) MaxCommandVersion() uint64 { return n.maxCommandVersion.Load() }

// SetMaxVersionForTest makes the node report that it reads commands up to this version, as another build would. It is for tests.
func (n *Node) SetMaxVersionForTest(version uint64) { n.maxCommandVersion.Store(version) }
