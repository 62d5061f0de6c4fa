package local

import (
	"context"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// raiseEvery is how often a leader checks whether all members read a later command version. It
// also checks at every change of the table of members.
const raiseEvery = 10 * time.Second

// RaiseVersions raises the command version while this node leads, as soon as every member reads
// the next one. A build that does not read the new version cannot come back.
func (n *Node) RaiseVersions() {
	n.RunOnChange(n.Watch(fsm.TableMembers), raiseEvery, func(ctx context.Context) {
		if err := n.raiseVersion(ctx); err != nil && ctx.Err() == nil {
			n.Logger.Info("the command version could not be raised yet", "reason", err)
		}
	})
}

// raiseVersion proposes the next command version if the state says that every member reads it,
// and every member confirms it now. The state alone may be out of date: an older build may have
// been put back, and not have started yet.
func (n *Node) raiseVersion(ctx context.Context) error {
	view := n.View()
	cluster, ok := view.Cluster()
	if !ok || !n.Leads() || !allRead(view, cluster.Version+1) {
		return nil
	}
	n.RefreshReports(ctx, view)
	for m := range view.Members() {
		if n.canRead(m) <= cluster.Version {
			return nil
		}
	}
	raise := &fsm.VersionRaise{Version: cluster.Version + 1}
	if _, err := n.Do(ctx, raise); err != nil {
		return err
	}
	n.Logger.Info("the command version is raised: builds that do not read it cannot come back", "from", cluster.Version, "to", raise.Version)
	return nil
}

// versionPatience is how long a request waits for the next command version: in a new or upgraded
// cluster the leader raises the version by one at each check.
const versionPatience = raiseEvery + 5*time.Second

// AwaitVersion waits for the command version that introduced a kind. It refuses if the version
// does not come because some member does not read it.
func (n *Node) AwaitVersion(ctx context.Context, kind fsm.Kind, what string) error {
	if _, err := n.Consistent(ctx); err != nil {
		return err
	}
	patience := time.NewTimer(versionPatience)
	defer patience.Stop()
	var reached uint64
	for {
		changed := n.Joined.Load().Log.AppliedChanged()
		cluster, ok := n.View().Cluster()
		switch {
		case !ok:
			return ErrNoCluster
		case cluster.Version >= fsm.Since(kind):
			return nil
		case cluster.Version > reached:
			reached = cluster.Version
			patience.Reset(versionPatience)
		}
		select {
		case <-changed:
		case <-patience.C:
			return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the cluster is at command version %d, which does not have %s yet: upgrade the members that status names", cluster.Version, what)}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// allRead reports whether the state says that every member reads a version.
func allRead(view *fsm.View, version uint64) bool {
	for m := range view.Members() {
		if m.ReadsTo < version {
			return false
		}
	}
	return true
}

// canRead is the newest command version that a member says it reads now; zero if it does not
// answer.
func (n *Node) canRead(m *fsm.Member) uint64 {
	if last := n.Reports.Last(m.ID); m.ID != n.ID && !last.lives {
		return 0
	}
	return n.ReportOf(m.ID).ReadsTo
}
