package cli

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// RefreshInterval is the age at which a cluster file is refreshed by the next command that reaches the cluster.
	RefreshInterval = 10 * time.Minute
	refreshTimeout  = 5 * time.Second
)

// RefreshAndClose refreshes the cluster file if it is stale, and closes the session. It returns no error, because the
// command has already done its work.
func (s *Session) RefreshAndClose(ctx context.Context) {
	if s.TrustStore().ClientUpdatesFile {
		// The client refreshes the file itself. Wait for it to finish, and report the outcome.
		if !s.closeUnlessInterrupted(ctx) {
			return
		}
		pins := s.Pins()
		s.TrustStore().ReportAddedMembers()
		if pins.Warning != nil {
			s.App.Infof("note: %v", pins.Warning)
		}
		return
	}

	defer s.closeUnlessInterrupted(ctx)
	info, err := os.Stat(s.App.ClusterPath())
	if s.File == nil || err != nil || time.Since(info.ModTime()) < RefreshInterval {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	if cluster, err := s.Refresh(ctx); err == nil {
		if err := s.TrustStore().Save(ctx, cluster); err != nil {
			hint := ""
			if errors.Is(err, trust.ErrMemberGone) {
				hint = "; if that is right: nodectl cluster refresh"
			}
			s.App.Infof("note: the cluster file was not refreshed: %s%s", api.Plain(err.Error()), hint)
		}
	}
}

// closeUnlessInterrupted closes the session, which waits for the client's background refresh. It returns false if a
// signal or --timeout interrupts the wait.
func (s *Session) closeUnlessInterrupted(ctx context.Context) bool {
	closed := make(chan struct{})
	go func() {
		defer close(closed)
		s.Close()
	}()
	select {
	case <-closed:
		return true
	case <-ctx.Done():
		return false
	}
}

// UpdatePinnedOperators applies the signed changes of operators to the list that the cluster file pins. A failure only
// causes a warning.
func (s *Session) UpdatePinnedOperators(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	if _, err := s.TrustStore().RefreshOperators(ctx); err != nil {
		s.App.Infof("warning: the cluster file may pin former operators: %s; an operator updates it with nodectl operator pin", api.Plain(err.Error()))
	}
}

// RefreshLoop keeps the member list and the cluster file up to date until ctx is done. It refreshes them immediately,
// and then on the first tick after each [RefreshInterval]. It also refreshes on any tick if the client has accepted a
// change to the cluster or the file could not be saved. Retries of a failed save do not log the failure again.
func (s *Session) RefreshLoop(ctx context.Context, ticks <-chan time.Time, log *slog.Logger) {
	var last time.Time
	var version string
	var unsaved bool
	for {
		pins, due := s.Pins(), time.Since(last) >= RefreshInterval
		if due || unsaved || isSaveError(pins.Warning) || pins.Cluster.Version() != version {
			cluster, err := s.Refresh(ctx)
			if err == nil && s.File != nil {
				err = s.TrustStore().Save(ctx, cluster)
			}
			switch {
			case ctx.Err() != nil:
				return
			case err != nil && (due || !unsaved):
				log.Warn("the list of the cluster's nodes was not refreshed", "error", api.Plain(err.Error()))
			case err == nil && unsaved:
				log.Info("the cluster file is up to date again")
			}
			version, unsaved = s.Pins().Cluster.Version(), isSaveError(err) || isSaveError(s.Pins().Warning)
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

// isSaveError reports whether a refresh failed while accessing the cluster file, rather than while querying the nodes.
func isSaveError(err error) bool {
	return errors.Is(err, clusterfile.ErrNotSaved) || errors.As(err, new(*fs.PathError))
}
