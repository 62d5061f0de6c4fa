package httpapi

import (
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Health returns the node's health and readiness. It needs no quorum, and the result may be shown to
// unauthenticated callers. If the node is not ready, the field Missing holds the reason.
func (s *Server) Health() api.Health {
	n := s.node
	h := api.Health{State: api.StateOpen, Version: buildVersion(), Quorum: n.HasQuorum()}
	view := n.View()
	switch err := s.ReadinessErr(view); {
	case err == nil:
		h.Ready = true
	case errors.Is(err, local.ErrStale):
		// A node whose only problem is a stale state is not ready, but remains in StateOpen.
		h.Missing = api.Plain(err.Error())
	case errors.Is(err, local.ErrSealed):
		h.State, h.Missing = api.StateSealed, api.Plain(hints.Explain(err))
		if errors.Is(err, local.ErrStarting) {
			h.Cause = api.CauseStarting
		}
	case errors.Is(err, local.ErrFenced):
		h.State, h.Missing, h.Cause = api.StateUnready, api.Plain(err.Error()), api.CauseFenced
	case errors.Is(err, local.ErrHeld):
		h.State, h.Missing, h.Cause = api.StateUnready, api.Plain(err.Error()), api.CauseHeld
	default:
		h.State, h.Missing = api.StateUnready, api.Plain(hints.Explain(err))
		if errors.Is(err, local.ErrSinkMissing) {
			h.Cause = api.CauseSinkMissing
		}
	}
	return h
}

// ReadinessErr returns the first reason why this node cannot serve key operations, or nil if it is ready.
func (s *Server) ReadinessErr(view *fsm.View) error {
	n := s.node
	if err := n.SealedErr(); err != nil {
		return err
	}
	if err := n.Err(); err != nil {
		return err
	}
	if err := n.FencedErr(); err != nil {
		return err
	}
	m, err := n.Membership()
	if err != nil {
		return err
	}
	if err := m.Log.Err(); err != nil {
		return err
	}
	if err := n.DiskErr(); err != nil {
		return err
	}

	cluster, ok := view.Cluster()
	if !ok {
		return n.NotCaughtUpError()
	}
	if _, ok := view.ProvenSharing(); !ok {
		return n.ExplainNoDKEK()
	}
	if err := s.deviceReadinessErr(view); err != nil {
		return err
	}
	if err := n.AuditErr(); err != nil {
		return err
	}
	return s.freshnessErr(view, cluster.Policy.StaleTime())
}

// freshnessErr returns an error if view may be too old for key operations. maxAge is how long the policy lets
// a node serve them without contact with a quorum.
func (s *Server) freshnessErr(view *fsm.View, maxAge time.Duration) error {
	n := s.node
	// The log must have been up to date with a quorum recently. However short maxAge is, allow at least
	// QuorumTimeout, which spans several Raft heartbeats.
	if age, _ := n.ReplicationAge(); age > max(maxAge, n.ScaleTimeout(local.QuorumTimeout)) {
		return local.ErrStale
	}

	// After a start, the state may be missing changes from the node's downtime, so the node is not ready until a
	// quorum has confirmed the state. The exception is a node that is embedded in a host program which was restored
	// from a backup (HostRestoredErr). It gets no confirmation, but serves key operations anyway.
	if n.ConfirmedSinceStart() || n.HostRestoredErr() != nil {
		return n.StaleErr(view)
	}
	return n.NotCaughtUpError()
}

// deviceReadinessErr returns the reason why this node's device cannot perform key operations, or nil.
// A PIN error is reported as [local.ErrSealed]. It omits the PIN file's path, because the health is public.
func (s *Server) deviceReadinessErr(view *fsm.View) error {
	err := s.device.CheckUsableIn(view)
	if err != nil && device.IsPINError(err) {
		return fmt.Errorf("%w: its device is unusable: %w", local.ErrSealed, device.RedactPINPath(err))
	}
	return err
}
