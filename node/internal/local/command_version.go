package local

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

const (
	// raiseEvery is how often a leader checks whether all members read a later command version. It
	// also checks when it gets the lead, and at every change of the table of members.
	raiseEvery = 10 * time.Second
	// confirmAfter is when it asks again if the state says so and a member has not confirmed it. The
	// member's last answer has expired by then.
	confirmAfter = 2 * reportLifetime
)

// errUnconfirmed: the state says that all members read the next command version, but one of them
// does not answer, or answers otherwise.
var errUnconfirmed = errors.New("a member has not confirmed that it reads the next command version")

// RaiseVersions raises the command version while this node leads, as soon as every member reads
// the next one, up to the version that is enabled. A build that does not read the new version cannot come back.
func (n *Node) RaiseVersions(m *Membership) {
	members, log := m.State.Watch(fsm.TableMembers, fsm.TableCluster), m.Log
	n.loadEnabledVersion(m)
	n.Run(func(ctx context.Context) {
		pause := confirmAfter
		for {
			leader := log.LeaderChanged()
			next := raiseEvery
			n.keepEnabledVersion(m)
			if err := n.raiseVersion(ctx); errors.Is(err, errUnconfirmed) {
				next, pause = pause, min(2*pause, raiseEvery)
			} else if err != nil && ctx.Err() == nil {
				n.config.Logger.Info("the command version could not be raised yet", "reason", err)
			}
			select {
			case <-ctx.Done():
				return
			case <-members:
				pause = confirmAfter
			case <-leader:
				pause = confirmAfter
			case <-time.After(next):
			}
		}
	})
}

// raiseVersion proposes one command version after the other, while this node leads, the state says
// that every member reads the next one, and every member confirms it now. The state alone may be out
// of date: an older build may have been put back, and not have started yet.
func (n *Node) raiseVersion(ctx context.Context) error {
	for {
		view := n.View()
		cluster, ok := view.Cluster()
		if !ok || !n.Leads() || cluster.Version >= min(view.CommonVersion(), n.enabledVersion()) {
			return nil
		}
		n.RefreshReports(ctx, view)
		for m := range view.Members() {
			if n.canRead(m) <= cluster.Version {
				return errUnconfirmed
			}
		}
		if err := n.raiseTo(ctx, n.Self(), cluster.Version+1); err != nil {
			return err
		}
	}
}

func (n *Node) raiseTo(ctx context.Context, caller Caller, version uint64) error {
	if _, err := n.Propose(ctx, n.Command(caller, NewRequest(), &fsm.VersionRaise{Version: version})); err != nil {
		return err
	}
	n.config.Logger.Info("the command version is raised: builds that do not read it cannot come back", "from", version-1, "to", version)
	return nil
}

// versionTimeout is how long a request waits for the next command version. A leader of a released
// build raises the version by only one at each check.
const versionTimeout = raiseEvery + 5*time.Second

// AwaitVersion waits for the command version that introduced a kind. It refuses if the version
// does not come because some member does not read it, or operators have not enabled it.
func (n *Node) AwaitVersion(ctx context.Context, kind fsm.Kind, what string) error {
	return n.AwaitNumber(ctx, fsm.Since(kind), what)
}

// AwaitNumber is AwaitVersion for a field that a later version added to a kind.
func (n *Node) AwaitNumber(ctx context.Context, version uint64, what string) error {
	if _, err := n.Consistent(ctx); err != nil {
		return err
	}
	return n.awaitVersion(ctx, version, what)
}

// EnableOwnVersion gives a new cluster the newest command version of its first node. It leaves a cluster with a DKEK as it
// is: a node that has not read its log yet takes a repeated Init for an interrupted one.
func (n *Node) EnableOwnVersion(ctx context.Context) error {
	if err := n.awaitVersion(ctx, min(n.ReadsTo(), fsm.AutomaticVersion), "all commands of this build"); err != nil {
		return err
	}
	view, err := n.Consistent(ctx)
	if err != nil {
		return err
	}
	if _, inUse := view.Proven(); inUse {
		return nil
	}
	_, err = n.Upgrade(ctx, n.Self())
	return err
}

func (n *Node) awaitVersion(ctx context.Context, version uint64, what string) error {
	m, err := n.Membership()
	if err != nil {
		return err
	}
	timeout := time.NewTimer(versionTimeout)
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
			timeout.Reset(versionTimeout)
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

// canRead is the newest command version that a member says it reads now; zero if it does not
// answer.
func (n *Node) canRead(m *fsm.Member) uint64 {
	if last := n.LastReport(m.ID); m.ID != n.ID() && !last.lives {
		return 0
	}
	return n.ReportOf(m.ID).ReadsTo
}

// ReadsTo is the newest command version that this node reads.
func (n *Node) ReadsTo() uint64 { return n.readsTo.Load() }

// ActAsVersion makes the node report that it reads commands up to this version, as another build would. It is for tests.
func (n *Node) ActAsVersion(version uint64) { n.readsTo.Store(version) }
