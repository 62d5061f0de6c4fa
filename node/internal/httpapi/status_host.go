package httpapi

import (
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// An embedded node can replicate through the Raft log of its host program. Each server of that program should
// then have a custodian, that is, a node that is a member of the cluster.

// hostLog describes the host program's log, including the servers that have no custodian. It returns nil if the
// node has its own log or view does not list it as a member.
func (s *Server) hostLog(view *fsm.View) *api.HostLog {
	h := s.describeHost()
	if _, known := view.Member(s.node.ID()); h == nil || !known {
		return nil
	}
	for _, m := range h.Servers {
		// The name is empty if the host program does not know the name of the server's custodian.
		if _, ok := local.MemberByName(view, m.Name); !ok && m.Name != "" {
			h.WithoutCustodian = append(h.WithoutCustodian, m.Name)
		}
	}
	slices.Sort(h.WithoutCustodian)
	return h
}

// votersWithoutCustodian counts the voters of the host program's log that have no custodian. They count towards
// the size of the majority, but no node can tell whether they are running.
func (s *Server) votersWithoutCustodian(view *fsm.View) (count int) {
	if log, hosted := s.node.HostLog(); hosted {
		for _, m := range log.Members() {
			if _, ok := local.MemberByName(view, m.Name); !ok && m.Voter && m.Name != "" {
				count++
			}
		}
	}
	return count
}

// hostLeaderErr returns an error if the leader of the host program's log has no custodian or an unreachable one,
// which blocks changes to the cluster. It returns nil if h is nil or the leader is unknown.
func (s *Server) hostLeaderErr(view *fsm.View, h *api.HostLog) *hostlog.HostLeaderError {
	if h == nil || h.Leader == "" {
		return nil
	}
	leader, ok := local.MemberByName(view, h.Leader)
	switch {
	case !ok:
		return &hostlog.HostLeaderError{Leader: h.Leader}
	case !s.node.IsReachable(leader.ID):
		return &hostlog.HostLeaderError{Leader: h.Leader, Cause: errUnreachable}
	}
	return nil
}

// errUnreachable means that a member did not respond to the most recent query.
var errUnreachable = errors.New("the node is down or sealed")

// hostWarnings adds the warnings about the host program's log. It adds none if h is nil.
func (s *Server) hostWarnings(w *warnings, view *fsm.View, h *api.HostLog) {
	if h == nil {
		return
	}
	// One warning about a restore is enough. w already has one if the restored backup is too old.
	if !slices.Contains(w.topics, api.TopicRestored) {
		s.restoredWarning(w, view)
	}
	if leaderErr := s.hostLeaderErr(view, h); leaderErr != nil {
		w.addf(api.TopicLeader,
			"%v. Until another member becomes the leader, nothing can be changed and no key can be created: %s",
			leaderErr, hostLeaderHint(leaderErr))
	}
	if len(h.WithoutCustodian) > 0 {
		w.addf(api.TopicHost,
			"these servers of the host program have not joined this cluster: %s. "+
				"If one becomes the Raft leader, nothing can be changed. "+
				"For each, %s",
			strings.Join(h.WithoutCustodian, ", "), hints.For(cause.NotJoined))
	}
}

// restoredWarning warns if the host program was restored from a backup and the cluster has not been restored.
func (s *Server) restoredWarning(w *warnings, view *fsm.View) {
	err := s.node.HostRestoredErr()
	if err == nil && s.node.StateMayBeIncomplete() {
		// After a restart without a leader, the replicated state does not show the restore yet. The node has also
		// recorded it on disk, in which case the following error matches ErrHostRestored.
		err = s.node.NotCaughtUpError()
	}
	if !errors.Is(err, replog.ErrHostRestored) {
		return
	}
	cluster, _ := view.Cluster()
	w.addf(api.TopicRestored, "%v. Until then, changes are refused, and clients can use keys for %v at most. %s", err,
		words.Duration(cluster.Policy.StaleTime()), hints.For(cause.RestoreDue))
}

// hostLeaderHint returns advice on how to resolve leaderErr.
func hostLeaderHint(leaderErr *hostlog.HostLeaderError) string {
	if leaderErr.Cause == nil { // the leader has no custodian
		return hints.For(cause.HostLeaderNoNode, leaderErr.Leader)
	}
	return hints.For(cause.HostLeaderDown, leaderErr.Leader)
}
