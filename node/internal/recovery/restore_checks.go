package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/transport"
)

// This file contains the checks that run both when the restore of a backup is planned and when each member
// carries out the plan. The node is stopped and its log may be lost, so the checks rely on the files that it
// stores outside the log, and on queries to the other members.

// checkSameCluster returns an error unless backup belongs to this node's cluster.
func (s *StoppedNode) checkSameCluster(backup *fsm.Backup) error {
	if ownCluster := s.Node.Identity().Cluster; backup.Cluster != ownCluster {
		return fmt.Errorf("the backup belongs to cluster %s, but this node belongs to %s: "+
			"use a backup of this node's cluster",
			backup.Cluster, ownCluster)
	}
	return nil
}

// checkOperatorsAndNodeKey checks that backup has the right operators, and knows this node.
//
// Each change of the operators or the policy creates a new, numbered operator set, which the previous set
// approves. backup.Sets is that history. Anyone could make up such a history, so it must include the set that
// this node has pinned (verified and stored locally). The backup must also have this node as a member, with a
// node key that the node still has.
//
// The operators, the policy and node keys may have changed since the backup was made. The caller must have
// applied the signed records of those changes to backup (see [StoppedNode.applySignedChanges]).
func (s *StoppedNode) checkOperatorsAndNodeKey(backup *fsm.Backup) error {
	n := s.Node
	newest := backup.Sets[len(backup.Sets)-1]
	pinned := s.PinnedOperators.Current()
	switch {
	case pinned.Number > newest.Number:
		return fmt.Errorf("the backup has operator set %d, but the current set is %d, "+
			"and this node's file %q is missing the signed changes in between, "+
			"so removed operators could approve again: "+
			"create the plan on another member. "+
			"If that fails too, use a backup made after the last change of operators or policy",
			newest.Number, pinned.Number, SignedChangesFile)
	case !backup.HasSet(pinned):
		return fmt.Errorf("the backup may be forged: its operator set %d differs from the one that this node "+
			"has verified: use another backup, and find out where this one came from",
			pinned.Number)
	}

	member, ok := backup.Machine.State().Member(n.ID())
	if !ok {
		return errors.New("this node is not a member in the backup: restore on the nodes that are, " +
			"and join this node again with an empty data directory" + hints.KeepDataDir)
	}
	// During a rotation of its node key, the node also has a next key, and the state may have either.
	identity := n.Identity()
	hasCurrentKey := member.Fingerprint == identity.Key.Fingerprint
	hasNextKey := identity.NextKey != nil && member.Fingerprint == identity.NextKey.Fingerprint
	if !hasCurrentKey && !hasNextKey {
		return errors.New("this node's key was rotated after the backup was made: " +
			"restore on the other members, and specify this node with --lost. " +
			"Then join it again with an empty data directory" + hints.KeepDataDir)
	}
	return nil
}

// checkMemberChangesDeclared prevents a restore from silently reinstating a member or a node key, either
// of which may have been given up because it was stolen.
//
// It compares the members in backup with this node's own files. A member that was removed since must be
// listed in lost or in reinstated. A member whose key differs from the backup's must be listed in lost.
// These two lists are the members that the operator names with --lost and --back.
func (s *StoppedNode) checkMemberChangesDeclared(backup *fsm.Backup, lost, reinstated []dkek.NodeID) error {
	if removedErr := s.Node.CheckNotRemoved(); removedErr != nil && !slices.Contains(reinstated, s.Node.ID()) {
		return fmt.Errorf("%w. To undo the removal instead, create the plan with --back %s", removedErr, s.Node.ID())
	}

	stored := s.Members.Directory.StartupList.Load() // the member list from when this node last ran
	if stored == nil || stored.Index <= backup.Index {
		return nil // this node knows of no membership change after the backup
	}
	for _, m := range local.SortedMembers(backup.Machine.State()) {
		if slices.Contains(lost, m.ID) {
			continue
		}
		i := slices.IndexFunc(stored.Members, func(listed members.MemberIdentity) bool { return listed.Node == m.ID })
		switch {
		case i < 0 && !slices.Contains(reinstated, m.ID):
			return fmt.Errorf("%s was removed after the backup was made: "+
				"specify it with --lost to keep it removed, or with --back to make it a member again", m.Name)
		case i >= 0 && stored.Members[i].Fingerprint != m.Fingerprint:
			return fmt.Errorf("the node key of %s was rotated after the backup was made, "+
				"and its old key would be valid again: "+
				"specify that node with --lost, and join it again with an empty data directory"+
				hints.KeepDataDir, m.Name)
		}
	}
	return nil
}

// otherKnownMembers returns the members that this node knew when it last ran, together with the members
// in view, excluding this node. A member whose key or address differs between the two is listed twice.
func (s *StoppedNode) otherKnownMembers(view *fsm.View) []members.MemberIdentity {
	others := s.Members.Directory.OtherMembersAtStart()
	for _, m := range local.SortedMembers(view) {
		identity := members.MemberIdentity{Node: m.ID, Fingerprint: m.Fingerprint, Addr: m.Addr}
		if m.ID != s.Node.ID() && !slices.Contains(others, identity) {
			others = append(others, identity)
		}
	}
	return others
}

// noRestoreTerm is passed to [StoppedNode.checkOldClusterStopped] while a plan is being made. No member can
// have been restored yet, so any running member is an error.
const noRestoreTerm = 0

// checkOldClusterStopped queries the other members, and returns an error if one of them is still running
// the old cluster. It queries those that this node knew when it last ran, and those in view, the backup's state.
//
// The members carry out a plan one by one, so some may already be running the restored cluster. restoreTerm
// is the Raft term at which its log begins, or noRestoreTerm. A member whose log ends in that term or a later
// one is taken to be restored, and is not an error.
//
// restoredMemberRuns reports whether a restored member responded. A member that is only in view does not count
// for this result, because it may have been removed since the backup, and its key stolen.
func (s *StoppedNode) checkOldClusterStopped(
	ctx context.Context, view *fsm.View, restoreTerm uint64,
) (restoredMemberRuns bool, err error) {
	// The transport trusts the members in the stored member list and in the state that it is started with.
	// Pass an empty state, so that a member which is only in the backup is not trusted.
	if err := s.startTransport(state.New(s.Node.Identity().Cluster)); err != nil {
		return false, err
	}
	others := s.otherKnownMembers(view)
	errs := make([]error, len(others))
	restored := make([]bool, len(others))
	var wg sync.WaitGroup
	for i, m := range others {
		wg.Go(func() {
			peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr}
			isTrusted := s.Members.Directory.IsMember(peer.Fingerprint)
			query := queryLogEnd
			if !isTrusted {
				query = queryLogEndOfNonMember
			}
			end, err := query(ctx, s.Node, peer)
			isRunning := err == nil || isFromRunningPeer(err)
			isRestored := err == nil && restoreTerm != noRestoreTerm && end.Term >= restoreTerm
			restored[i] = isRestored && isTrusted
			if isRunning && !isRestored {
				errs[i] = fmt.Errorf("%s is still running at %s: "+
					"if a quorum of the members is running, the cluster needs no restore; "+
					"otherwise stop that node first", local.MemberName(view, m.Node), m.Addr)
			}
		})
	}
	wg.Wait()
	errs = append(errs, ctx.Err()) // if ctx is done, the absence of responses proves nothing
	return slices.Contains(restored, true), errors.Join(errs...)
}
