// Package trust maintains what a caller knows about a cluster independently of any node's claims: the pinned members
// and operators, and the accepted members. It also signs with the caller's key. Package operator and nodectl share it.
// Its API may change in any release.
//
// Start with [Store]. Members and operators are pinned by storing their keys in the caller's cluster file.
// A node may be malicious, so these rules apply to an operator's cluster file:
//
//   - The operator set advances only through changes that the preceding set has signed.
//   - A member that disappears from a node's list causes [ErrMemberGone], until the operator acknowledges the
//     removal or unless the operator removed the member.
//   - A new member is added to the file, but is unaccepted until the operator has verified its key.
package trust

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Store validates and saves updates to a cluster file. It is not safe for concurrent use.
//
// An operator's file is a cluster file that pins the operators, so that its Operators field is not nil.
//
// Other programs may share the file, and their [client.Client] may refresh it automatically. Two kinds of pending
// change are therefore stored next to it. An unconfirmed member is one that too few nodes have listed. A dropped member
// is one that an automatic refresh removed from the file, and whose removal the operator has not yet acknowledged.
type Store struct {
	Client            *client.Client
	File              *client.ClusterFile // updated in place; nil if there is none, as on a node's local socket
	Path              string              // where File is saved; if empty, all state stays in memory
	ClientUpdatesFile bool                // the caller is not an operator, so Client keeps the file up to date
	TrustRemovals     bool                // the caller acknowledges the removals that a node reports

	// Infof and Notef report messages to the user. Busy indicates an activity until done is called.
	Infof, Notef func(format string, args ...any)
	Busy         func(what string) (done func())

	accepted        []api.Endpoint // the accepted members if Path is empty or detached is set; nil until first written
	removed         []api.Endpoint // the members that the caller has removed; see Unpin
	seenIncarnation uint64         // the incarnation of the last member list that Save has seen
	detached        bool           // a dry run has updated the members in memory, so the files no longer apply

	warnedOfRecovery bool // the user has been told that a recovery may have undone the pinned operators
}

// Incarnation returns the cluster's incarnation, a number that grows with each recovery or restore. It is the
// cluster file's value, or that of the last member list that Save has seen if that is higher, even if Save
// rejected the list because members were missing. An operator can thus review a plan that removes the
// members lost in a recovery while they are still pinned.
func (s *Store) Incarnation() uint64 { return max(s.File.Cluster.Incarnation, s.seenIncarnation, 1) }

// ErrMemberGone means that a member of an operator's cluster file is missing from a node's list.
var ErrMemberGone = errors.New("is no longer a member, or has a different node key")

// Refresh updates the cluster file from a node's member list. Call it before comparing the members with
// anything that is to be signed. If the node's list is older than the file, the file's members are retained,
// which is an error only with TrustRemovals.
//
// If the file pins operators, Refresh clears ClientUpdatesFile so that the checks of [Store.Save] apply to
// any caller: the file may not show yet that the caller is an operator. TrustRemovals also clears that field.
func (s *Store) Refresh(ctx context.Context) error {
	if s.File != nil && (s.File.Operators != nil || s.TrustRemovals) {
		s.ClientUpdatesFile = false
	}
	_, err := s.RefreshMembers(ctx)
	return err
}

// RefreshMembers is like [Store.Refresh], for a command that signs nothing, and leaves ClientUpdatesFile
// unchanged. It returns the members, including those that too few nodes have confirmed.
func (s *Store) RefreshMembers(ctx context.Context) ([]api.Endpoint, error) {
	if s.File == nil {
		return nil, nil
	}
	if !s.TrustRemovals {
		ctx = clusterfile.WithImplicitRefresh(ctx)
	}
	done := s.Busy(describe.RouteActivity(api.ClusterShow))
	cluster, err := s.Client.Refresh(ctx)
	done()
	switch {
	case errors.Is(err, client.ErrOlder) && s.TrustRemovals:
		return nil, hints.Wrap("try again when a quorum of nodes is reachable; if that does not help, "+
			"get another copy of the cluster file from an operator whom you trust", err)
	case errors.Is(err, client.ErrOlder):
		s.Notef("the cluster file was left unchanged, because the responding nodes have an older list of members; %s",
			hints.For(cause.MemberListOlder))
		cluster = s.File.Cluster // still run Save's checks, since a client may have dropped members from the file
	case err != nil:
		return nil, err
	}
	if s.ClientUpdatesFile {
		s.ReportAddedMembers()
		s.File.Cluster = s.Client.Pins().Cluster
		return cluster.Members, nil
	}
	return cluster.Members, s.Save(ctx, cluster)
}

// Save stores the result of a refresh. It writes the cluster file if the cluster has changed, and otherwise
// updates the file's modification time. With ClientUpdatesFile the client has already done that, and Save
// only returns the client's warning.
//
// The member list may come from a single node. Save reports new members, which remain in
// [Store.UnacceptedMembers] until they are accepted.
//
// If a member of an operator's file, or a dropped member, is missing from the list or has a different key, Save returns
// [ErrMemberGone]. A node that could hide members could otherwise have all shares dealt to itself. The exceptions are:
//
//   - TrustRemovals is set.
//   - The member was passed to [Store.Unpin].
//   - The member's previous key has signed the new one.
func (s *Store) Save(ctx context.Context, cluster api.Cluster) error {
	if s.ClientUpdatesFile {
		return s.Client.Pins().Warning
	}
	defer s.lock()()
	stored := s.storedFile()
	pending, err := s.readPending(stored.Cluster)
	if err != nil && !s.TrustRemovals {
		return err
	}
	if cluster.OlderThan(stored.Cluster) { // another program has already saved a newer list
		cluster = stored.Cluster
	}
	s.seenIncarnation = cluster.Incarnation

	// Check that the node's list still has the known members: those in the file and the dropped ones, except for those
	// that the caller has removed. FollowKeys substitutes a member's new key if signed rotations lead to it from the
	// known key, so that such a member does not count as gone.
	before := slices.Concat(pending.Dropped, clusterfile.SubtractMembers(stored.Cluster.Members, pending.Dropped))
	if stored.Operators != nil && !s.TrustRemovals {
		expected := s.Client.FollowKeys(ctx, clusterfile.SubtractMembers(before, s.removed), cluster.Members)
		if _, gone := memberChanges(expected, cluster.Members); len(gone) > 0 {
			return cause.PinnedMemberGone.New("the node reports that %s %w", strings.Join(gone, ", "), ErrMemberGone)
		}
	}

	if IsDryRun(ctx) {
		s.accepted = append([]api.Endpoint{}, s.readAccepted(stored.Cluster)...)
		s.detached = true
	}

	// Save the list of accepted members before the cluster file changes. While no such list is stored, every member in
	// the file counts as accepted, and that would include the new ones.
	hasNewMembers := len(clusterfile.SubtractMembers(cluster.Members, before)) > 0
	if len(pending.Dropped) > 0 || hasNewMembers {
		if err := s.saveAccepted(ctx, stored, cluster.Members); err != nil {
			return err
		}
	}
	known := s.Members() // read this first, because the write clears the list of dropped members
	if err := s.persist(func() error { return s.write(ctx, stored, cluster) }); err != nil {
		return err
	}

	s.reportAdded(cluster)
	if s.TrustRemovals {
		// Report the dropped members that s.Members did not include, whose removal has now been acknowledged too.
		_, gone := memberChanges(clusterfile.SubtractMembers(pending.Dropped, known), cluster.Members)
		for _, text := range gone {
			s.Infof("member removed from the cluster file by an earlier automatic refresh: %s", text)
		}
	}
	s.File.Cluster = cluster
	return nil
}

// write saves stored with the members of cluster. It first replaces the pending changes, which records the
// unconfirmed members and clears the dropped ones.
func (s *Store) write(ctx context.Context, stored client.ClusterFile, cluster api.Cluster) error {
	if s.Path == "" || s.detached {
		return nil
	}
	pending := clusterfile.Pending{Unconfirmed: s.unconfirmedMembers(ctx, cluster)}
	if err := pending.Write(s.Path, cluster); err != nil {
		return err
	}
	if reflect.DeepEqual(cluster, stored.Cluster) {
		now := time.Now()
		os.Chtimes(s.Path, now, now)
		return nil
	}
	return s.writeFile(stored, cluster, stored.Operators)
}

// writeFile replaces the cluster file, whose content is stored. It retains that file if the incarnation rises.
func (s *Store) writeFile(stored client.ClusterFile, cluster api.Cluster, operators *api.OperatorSet) error {
	if err := clusterfile.RetainIfSuperseded(s.Path, stored.Cluster, cluster); err != nil {
		return err
	}
	stored.Cluster, stored.Operators = cluster, operators
	return stored.Write(s.Path)
}

// persist calls write, which changes the cluster file or a file next to it. If the cluster file is a symbolic link to a
// place where the caller cannot write, persist replaces the link with a private copy and calls write again. The file
// has to be writable, because an operator can sign nothing until a change of members or operators has been saved.
func (s *Store) persist(write func() error) error {
	err := write()
	// A denied write returns a BlockedError, but a denied removal of the pending changes returns the system's error.
	removalDenied := errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS)
	if !removalDenied && !errors.As(err, new(*atomicfile.BlockedError)) {
		return err
	}
	target, detachErr := clusterfile.DetachSymlink(s.Path)
	if detachErr != nil {
		return err
	}
	s.Infof("warning: replaced the symbolic link %s with a private copy, because you cannot update its target %s; "+
		"later changes to the target will not reach your copy, so %s", s.Path, target, hints.For(cause.ClusterFileCopied))
	return write()
}

// lock locks the cluster file against updates by other programs.
func (s *Store) lock() (unlock func()) {
	if s.Path == "" {
		return func() {}
	}
	return clusterfile.Lock(s.Path)
}

// readPending returns the membership changes that await confirmation, which are stored next to the cluster file.
func (s *Store) readPending(cluster api.Cluster) (clusterfile.Pending, error) {
	if s.Path == "" || s.detached {
		return clusterfile.Pending{}, nil
	}
	return clusterfile.ReadPending(s.Path, cluster)
}

// storedFile rereads the cluster file, which another program may have changed. It falls back to s.File if
// s.Path is not a readable regular file for the same cluster, or if s is detached.
func (s *Store) storedFile() client.ClusterFile {
	if info, err := os.Stat(s.Path); err == nil && info.Mode().IsRegular() && !s.detached {
		if file, err := client.ReadClusterFile(s.Path); err == nil && file.Cluster.ID == s.File.Cluster.ID {
			return *file
		}
	}
	return *s.File
}

// unconfirmedMembers returns the members of cluster that too few nodes have listed. Only confirmed members can confirm
// a later member list, so a single node cannot outvote the real members by inventing others.
func (s *Store) unconfirmedMembers(ctx context.Context, cluster api.Cluster) []api.Endpoint {
	confirmed := s.Client.Pins().Confirmed()
	// A client without a cluster file, as on a node's local socket, knows no member IDs.
	if s.TrustRemovals || len(confirmed) == 0 || confirmed[0].ID == "" {
		return nil
	}
	return clusterfile.SubtractMembers(cluster.Members, s.Client.FollowKeys(ctx, confirmed, cluster.Members))
}

// ReportAddedMembers notifies the user of the members that the client has added to the cluster file.
func (s *Store) ReportAddedMembers() {
	if pins := s.Client.Pins(); !errors.Is(pins.Warning, clusterfile.ErrNotSaved) {
		s.reportAdded(pins.Cluster)
	}
}

// reportAdded notifies the user of the members of cluster that are not in s.File.
func (s *Store) reportAdded(cluster api.Cluster) {
	added, _ := memberChanges(s.File.Cluster.Members, cluster.Members)
	for _, text := range added {
		if s.File.Operators == nil { // an operator does have to act: see ReportUnaccepted
			text += "; no action is needed if an operator added this node"
		}
		s.Notef("new member in the cluster file: %s", text)
	}
}

// memberChanges describes the members that were added and removed. A member whose key changed is in both lists.
func memberChanges(before, after []api.Endpoint) (added, gone []string) {
	for _, m := range clusterfile.SubtractMembers(after, before) {
		added = append(added, describe.Member(m))
	}
	for _, m := range clusterfile.SubtractMembers(before, after) {
		gone = append(gone, describe.Member(m))
	}
	return added, gone
}
