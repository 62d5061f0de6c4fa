package cli

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/clusterfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

const (
	// RefreshAfter is how old a cluster file may get before the next command
	// that reaches the cluster refreshes it.
	RefreshAfter   = 10 * time.Minute
	refreshTimeout = 5 * time.Second
)

// ErrMemberGone means that a member of an operator's cluster file is missing from a node's list.
var ErrMemberGone = errors.New("is no longer a member, or has another key")

// End refreshes the cluster file if it is old, and closes the session. A failure here does not
// fail the command, which is done.
func (s *Session) End(ctx context.Context) {
	if s.follows {
		closed := make(chan struct{})
		go func() {
			defer close(closed)
			s.Close() // waits for the client's own refresh
		}()
		select {
		case <-closed:
		case <-ctx.Done(): // a signal, or --timeout
			return
		}
		pins := s.Pins()
		s.saySaved()
		if pins.Warning != nil {
			s.App.Say("note: %v", pins.Warning)
		}
		return
	}
	defer s.Close()
	info, err := os.Stat(s.App.ClusterPath())
	if s.File == nil || err != nil || time.Since(info.ModTime()) < RefreshAfter {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	if cluster, err := s.Refresh(ctx); err == nil {
		if err := s.Keep(ctx, cluster); err != nil {
			hint := ""
			if errors.Is(err, ErrMemberGone) {
				hint = "; if that is right: nodectl cluster refresh"
			}
			s.App.Say("note: the cluster file was not refreshed: %s%s", api.Plain(err.Error()), hint)
		}
	}
}

// Freshen refreshes the cluster file now, before its members are compared with something that
// is signed. If the answering node knows an older list than the file, the file stays. Only
// commands that have to update the file (Trusting) return that as an error.
//
// A file with operators is guarded here whoever calls: it may not know yet that the caller is one.
func (s *Session) Freshen(ctx context.Context) error {
	if s.File != nil && (s.File.Operators != nil || s.App.Trusting) {
		s.follows = false
	}
	_, err := s.refreshFile(ctx)
	return err
}

// refreshFile is Freshen for a command that signs nothing. It returns the members, confirmed or not.
func (s *Session) refreshFile(ctx context.Context) ([]api.Endpoint, error) {
	if s.File == nil {
		return nil, nil
	}
	done := s.App.Busy(Doing(api.ClusterShow))
	cluster, err := s.Refresh(ctx)
	done()
	switch {
	case errors.Is(err, client.ErrOlder) && s.App.Trusting:
		return nil, Hint("try again when a majority is in reach; if that does not help, get another copy of the cluster file from an operator whom you trust",
			err)
	case errors.Is(err, client.ErrOlder):
		s.App.Say("note: the nodes that answer know an older list of members than the cluster file: it stays as it is")
		cluster = s.File.Cluster // a client may have dropped members from it
	case err != nil:
		return nil, err
	}
	if s.follows {
		s.saySaved()
		s.File.Cluster = s.Pins().Cluster
		return cluster.Members, nil
	}
	return cluster.Members, s.Keep(ctx, cluster)
}

// Keep stores the result of a refresh: it writes the cluster file if the members have changed, and
// updates its modification time if they have not. For a caller who is no operator the client has done
// that, and Keep returns its warning.
//
// The list may be only one node's word. Keep names new members, and they stay among [App.NewMembers]
// until they are accepted. An operator's file drops a member, or takes another key for it, only in
// commands that have to do so (Trusting): a node that could hide members could have all shares dealt
// to itself. A key that the member's former key has signed is taken in any command.
func (s *Session) Keep(ctx context.Context, cluster api.Cluster) error {
	if s.follows {
		return s.Pins().Warning
	}
	path := s.App.ClusterPath()
	defer clusterfile.Lock(path)()
	stored := s.storedFile()
	pending, err := clusterfile.ReadPending(path, stored.Cluster)
	if err != nil && !s.App.Trusting {
		return err
	}
	if cluster.OlderThan(stored.Cluster) { // another program was faster
		cluster = stored.Cluster
	}
	before := slices.Concat(pending.Dropped, clusterfile.Without(stored.Cluster.Members, pending.Dropped))
	if stored.Operators != nil && !s.App.Trusting {
		if _, gone := MemberChanges(s.FollowKeys(ctx, before, cluster.Members), cluster.Members); len(gone) > 0 {
			return Hint("if that is right: nodectl cluster refresh, and repeat",
				fmt.Errorf("the node says that %s %w", strings.Join(gone, ", "), ErrMemberGone))
		}
	}
	if len(pending.Dropped) > 0 || len(clusterfile.Without(cluster.Members, before)) > 0 {
		if err := s.keepAccepted(ctx, stored, cluster.Members); err != nil {
			return err
		}
	}
	if err := (clusterfile.Pending{Unconfirmed: s.unconfirmed(ctx, cluster)}).Write(path, cluster); err != nil {
		return err
	}
	if reflect.DeepEqual(cluster, stored.Cluster) {
		now := time.Now()
		os.Chtimes(path, now, now)
	} else {
		stored.Cluster = cluster
		if err := stored.Write(path); err != nil {
			return err
		}
	}
	s.sayCame(cluster)
	if _, gone := MemberChanges(clusterfile.Without(pending.Dropped, s.File.Cluster.Members), cluster.Members); s.App.Trusting {
		for _, text := range gone {
			s.App.Say("gone from the cluster file since a client refreshed it: %s", text)
		}
	}
	s.File.Cluster = cluster
	return nil
}

// KeepFresh refreshes the members and the cluster file until ctx ends: at once, and every [RefreshAfter]. It also does
// so at a tick if the client has followed a change, or the file could not be written. Those tries log only the first failure.
func (s *Session) KeepFresh(ctx context.Context, ticks <-chan time.Time, log *slog.Logger) {
	var last time.Time
	var version string
	var unsaved bool
	for {
		pins, due := s.Pins(), time.Since(last) >= RefreshAfter
		if due || unsaved || isUnsaved(pins.Warning) || pins.Cluster.Version() != version {
			cluster, err := s.Refresh(ctx)
			if err == nil && s.File != nil {
				err = s.Keep(ctx, cluster)
			}
			switch {
			case ctx.Err() != nil:
				return
			case err != nil && (due || !unsaved):
				log.Warn("the list of the cluster's nodes was not refreshed", "error", api.Plain(err.Error()))
			case err == nil && unsaved:
				log.Info("the cluster file is up to date again")
			}
			version, unsaved = s.Pins().Cluster.Version(), isUnsaved(err) || isUnsaved(s.Pins().Warning)
		}
		if due {
			last = time.Now()
		}
		select {
		case <-ctx.Done():
			return
		case <-ticks:
		}
	}
}

// isUnsaved reports whether a refresh failed at the cluster file, and not at the nodes.
func isUnsaved(err error) bool {
	return errors.Is(err, clusterfile.ErrNotSaved) || errors.As(err, new(*fs.PathError))
}

// storedFile returns the cluster file as it is now: another program may have changed it during the session.
func (s *Session) storedFile() client.ClusterFile {
	path := s.App.ClusterPath()
	if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
		if file, err := client.ReadClusterFile(path); err == nil && file.Cluster.ID == s.File.Cluster.ID {
			return *file
		}
	}
	return *s.File
}

// unconfirmed returns the members of a list that too few nodes have named. Without that mark, members
// that one node has invented could outvote the others.
func (s *Session) unconfirmed(ctx context.Context, cluster api.Cluster) []api.Endpoint {
	confirmed := s.Pins().Confirmed()
	if s.App.Trusting || len(confirmed) == 0 || confirmed[0].ID == "" { // the client has no cluster file, as on a socket
		return nil
	}
	return clusterfile.Without(cluster.Members, s.FollowKeys(ctx, confirmed, cluster.Members))
}

// saySaved names the members that the client has added to the cluster file.
func (s *Session) saySaved() {
	if pins := s.Pins(); !errors.Is(pins.Warning, clusterfile.ErrNotSaved) {
		s.sayCame(pins.Cluster)
	}
}

// sayCame names the members that the session's cluster file lacked.
func (s *Session) sayCame(cluster api.Cluster) {
	came, _ := MemberChanges(s.File.Cluster.Members, cluster.Members)
	for _, text := range came {
		s.App.Say("note: new in the cluster file: %s", text)
	}
}

// MemberChanges names the members that came and went. A member whose key changed is in both
// lists.
func MemberChanges(before, after []api.Endpoint) (came, gone []string) {
	for _, m := range clusterfile.Without(after, before) {
		came = append(came, MemberText(m))
	}
	for _, m := range clusterfile.Without(before, after) {
		gone = append(gone, MemberText(m))
	}
	return came, gone
}
