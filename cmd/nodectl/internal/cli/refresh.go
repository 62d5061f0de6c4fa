package cli

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// A cluster file is the caller's list of the members' addresses and fingerprints. It becomes outdated as members join
// and leave. A refresh fetches the member list from the nodes and saves it in the file, in one of two ways:
//
//   - For a caller who is not an operator, the session's API client normally does so in the background.
//     [trust.Store.ClientUpdatesFile] is then true.
//   - For other callers, nodectl does so through the session's [trust.Store], which validates the change first.
//
// The session's Pins method returns the members that the API client currently trusts, and a warning if the client's
// last refresh had a problem.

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
	if cluster, err := s.Refresh(clusterfile.WithImplicitRefresh(ctx)); err == nil {
		if err := s.TrustStore().Save(ctx, cluster); err != nil {
			hint := ""
			if errors.Is(err, trust.ErrMemberGone) {
				hint = "; if the removal is expected, run nodectl cluster refresh"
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

// UpdatePinnedOperators applies the signed changes of operators to the list that the cluster file pins. It returns an
// error if a change cannot be verified or saved. If the nodes are temporarily unable to respond, it only prints a
// warning.
func (s *Session) UpdatePinnedOperators(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	_, err := s.TrustStore().RefreshOperators(ctx)
	if retry.IsTransient(err) || errors.Is(err, context.DeadlineExceeded) {
		s.App.Infof("warning: the list of operators in the cluster file may be out of date: %s; "+
			"an operator can update it with nodectl cluster refresh", api.Plain(err.Error()))
		return nil
	}
	return err
}

// RefreshLoop keeps the member list and the cluster file up to date until ctx is done. It refreshes them immediately,
// and then on the first tick after each [RefreshInterval]. In between, it refreshes on any tick if the client's member
// list has changed or the file could not be saved.
func (s *Session) RefreshLoop(ctx context.Context, ticks <-chan time.Time, log *slog.Logger) {
	var lastScheduled time.Time
	var listVersion string // the version of the member list after the previous refresh
	var saveFailed bool    // the previous refresh could not save the file
	for {
		pins := s.Pins()
		due := time.Since(lastScheduled) >= RefreshInterval
		fileOutdated := saveFailed || isSaveError(pins.Warning) || pins.Cluster.Version() != listVersion
		if due || fileOutdated {
			err := s.refreshAndSave(ctx)
			isRetry := saveFailed && !due // a retry runs on every tick, so its failure is not logged
			switch {
			case ctx.Err() != nil:
				return
			case err != nil && !isRetry:
				log.Warn("failed to refresh the list of cluster nodes, will retry",
					"error", api.Plain(hints.Explain(err)))
			case err == nil && saveFailed:
				log.Info("the cluster file is up to date again")
			}
			listVersion = s.Pins().Cluster.Version()
			saveFailed = isSaveError(err) || isSaveError(s.Pins().Warning)
		}
		if due {
			lastScheduled = time.Now()
		}
		select {
		case <-ctx.Done():
			return
		case <-ticks:
		}
	}
}

// refreshAndSave fetches the member list, and saves it if the session has a cluster file.
func (s *Session) refreshAndSave(ctx context.Context) error {
	cluster, err := s.Refresh(clusterfile.WithImplicitRefresh(ctx))
	if err != nil || s.File == nil {
		return err
	}
	return s.TrustStore().Save(ctx, cluster)
}

// isSaveError reports whether a refresh failed while accessing the cluster file, rather than while querying the nodes.
func isSaveError(err error) bool {
	return errors.Is(err, clusterfile.ErrNotSaved) || errors.As(err, new(*fs.PathError))
}
