// Package trust keeps what a caller believes about a cluster whatever a node says: the pinned members and operators,
// and the members that were accepted. It also signs with the caller's key. Package operator and nodectl share it.
// Programs outside this module cannot import it.
package trust

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Store guards the pins of a cluster file. It is not safe for concurrent use.
type Store struct {
	Client            *client.Client
	File              *client.ClusterFile // updated in place; nil if there is none, as on a socket
	Path              string              // where File is saved; empty keeps everything in memory
	ClientUpdatesFile bool                // the caller is no operator, so Client keeps the file up to date
	TrustRemovals     bool                // a node is believed about which members are gone

	Infof, Notef func(format string, args ...any)
	Busy         func(what string) (done func())

	accepted        []api.Endpoint // used without a Path; nil until the members first change
	removed         []api.Endpoint // by the caller: see Unpin
	seenIncarnation uint64         // the incarnation of the last list that Save has seen
}

// Incarnation returns that of the cluster file, or the later one of a list that Save has refused only because members
// are gone. So a plan that removes the members lost in a recovery can be reviewed before their pins are dropped.
func (s *Store) Incarnation() uint64 { return max(s.File.Cluster.Incarnation, s.seenIncarnation, 1) }

// ErrMemberGone means that a member of an operator's cluster file is missing from a node's list.
var ErrMemberGone = errors.New("is no longer a member, or has another key")

// Refresh refreshes the cluster file now, before its members are compared with something that
// is signed. If the answering node knows an older list than the file, the file stays. Only
// commands that have to update the file (Trusting) return that as an error.
//
// A file with operators is guarded here whoever calls: it may not know yet that the caller is one.
func (s *Store) Refresh(ctx context.Context) error {
	if s.File != nil && (s.File.Operators != nil || s.TrustRemovals) {
		s.ClientUpdatesFile = false
	}
	_, err := s.RefreshMembers(ctx)
	return err
}

// RefreshMembers is Refresh for a command that signs nothing. It returns the members, confirmed or not.
func (s *Store) RefreshMembers(ctx context.Context) ([]api.Endpoint, error) {
	if s.File == nil {
		return nil, nil
	}
	done := s.Busy(describe.RouteActivity(api.ClusterShow))
	cluster, err := s.Client.Refresh(ctx)
	done()
	switch {
	case errors.Is(err, client.ErrOlder) && s.TrustRemovals:
		return nil, hints.Wrap("try again when a majority is in reach; if that does not help, "+
			"get another copy of the cluster file from an operator whom you trust", err)
	case errors.Is(err, client.ErrOlder):
		s.Notef("the nodes that answer know an older list of members than the cluster file: it stays as it is")
		cluster = s.File.Cluster // a client may have dropped members from it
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

// Save stores the result of a refresh: it writes the cluster file if the members have changed, and
// updates its modification time if they have not. For a caller who is no operator the client has done
// that, and Save returns its warning.
//
// The list may come from one node alone. Save names new members, and they stay among [Store.UnacceptedMembers]
// until they are accepted. If a member of an operator's file is gone or has another key, Save returns
// [ErrMemberGone], except in commands that acknowledge this (Trusting): a node that could hide members could
// have all shares dealt to itself. That includes members that the client has already dropped from the file.
// A key that the member's former key has signed is taken in any command.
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
	if cluster.OlderThan(stored.Cluster) { // another program was faster
		cluster = stored.Cluster
	}
	s.seenIncarnation = cluster.Incarnation
	before := slices.Concat(pending.Dropped, clusterfile.SubtractMembers(stored.Cluster.Members, pending.Dropped))
	if stored.Operators != nil && !s.TrustRemovals {
		expected := s.Client.FollowKeys(ctx, clusterfile.SubtractMembers(before, s.removed), cluster.Members)
		if _, gone := memberChanges(expected, cluster.Members); len(gone) > 0 {
			return hints.Wrap("if that is right: nodectl cluster refresh, and repeat",
				fmt.Errorf("the node says that %s %w", strings.Join(gone, ", "), ErrMemberGone))
		}
	}
	if len(pending.Dropped) > 0 || len(clusterfile.SubtractMembers(cluster.Members, before)) > 0 {
		if err := s.saveAccepted(ctx, stored, cluster.Members); err != nil {
			return err
		}
	}
	known := s.Members() // the write clears the dropped members
	if err := s.persist(func() error { return s.write(ctx, stored, cluster) }); err != nil {
		return err
	}
	s.reportAdded(cluster)
	if s.TrustRemovals {
		_, gone := memberChanges(clusterfile.SubtractMembers(pending.Dropped, known), cluster.Members)
		for _, text := range gone {
			s.Infof("gone from the cluster file since a client refreshed it: %s", text)
		}
	}
	s.File.Cluster = cluster
	return nil
}

// write stores the cluster file with the members of cluster.
func (s *Store) write(ctx context.Context, stored client.ClusterFile, cluster api.Cluster) error {
	if s.Path == "" {
		return nil
	}
	if err := (clusterfile.Pending{Unconfirmed: s.unconfirmedMembers(ctx, cluster)}).Write(s.Path, cluster); err != nil {
		return err
	}
	if reflect.DeepEqual(cluster, stored.Cluster) {
		now := time.Now()
		os.Chtimes(s.Path, now, now)
		return nil
	}
	stored.Cluster = cluster
	return stored.Write(s.Path)
}

// persist calls write, which changes the cluster file or a file next to it. If the cluster file is a symbolic link to a
// place where the caller cannot write, persist replaces the link with a private copy and calls write again. An operator
// could otherwise sign nothing after a change of members or operators.
func (s *Store) persist(write func() error) error {
	err := write()
	// Removing the file of pending members fails with the plain system error.
	removalDenied := errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS)
	if !removalDenied && !errors.As(err, new(*atomicfile.BlockedError)) {
		return err
	}
	target, detachErr := clusterfile.DetachSymlink(s.Path)
	if detachErr != nil {
		return err
	}
	s.Infof("warning: %s was a symbolic link to %s, which you cannot replace: it is now a private copy", s.Path, target)
	return write()
}

func (s *Store) lock() (unlock func()) {
	if s.Path == "" {
		return func() {}
	}
	return clusterfile.Lock(s.Path)
}

func (s *Store) readPending(cluster api.Cluster) (clusterfile.Pending, error) {
	if s.Path == "" {
		return clusterfile.Pending{}, nil
	}
	return clusterfile.ReadPending(s.Path, cluster)
}

// storedFile returns the cluster file as it is now: another program may have changed it during the session.
func (s *Store) storedFile() client.ClusterFile {
	if info, err := os.Stat(s.Path); err == nil && info.Mode().IsRegular() {
		if file, err := client.ReadClusterFile(s.Path); err == nil && file.Cluster.ID == s.File.Cluster.ID {
			return *file
		}
	}
	return *s.File
}

// unconfirmedMembers returns the members of a list that too few nodes have named. Without that mark, members
// that one node has invented could outvote the others.
func (s *Store) unconfirmedMembers(ctx context.Context, cluster api.Cluster) []api.Endpoint {
	confirmed := s.Client.Pins().Confirmed()
	if s.TrustRemovals || len(confirmed) == 0 || confirmed[0].ID == "" { // the client has no cluster file, as on a socket
		return nil
	}
	return clusterfile.SubtractMembers(cluster.Members, s.Client.FollowKeys(ctx, confirmed, cluster.Members))
}

// ReportAddedMembers names the members that the client has added to the cluster file.
func (s *Store) ReportAddedMembers() {
	if pins := s.Client.Pins(); !errors.Is(pins.Warning, clusterfile.ErrNotSaved) {
		s.reportAdded(pins.Cluster)
	}
}

// reportAdded names the members that the session's cluster file lacked.
func (s *Store) reportAdded(cluster api.Cluster) {
	added, _ := memberChanges(s.File.Cluster.Members, cluster.Members)
	for _, text := range added {
		s.Notef("new in the cluster file: %s", text)
	}
}

// memberChanges names the members that came and went. A member whose key changed is in both
// lists.
func memberChanges(before, after []api.Endpoint) (added, gone []string) {
	for _, m := range clusterfile.SubtractMembers(after, before) {
		added = append(added, describe.Member(m))
	}
	for _, m := range clusterfile.SubtractMembers(before, after) {
		gone = append(gone, describe.Member(m))
	}
	return added, gone
}
