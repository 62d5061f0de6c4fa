package httpapi

import (
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Health returns the node's health and readiness. It needs no quorum, and the result may be shown to
// unauthenticated callers.
func (s *Server) Health() api.Health {
	n := s.node
	h := api.Health{State: api.StateOpen, Version: buildVersion(), Quorum: n.HasQuorum()}
	view := n.View()
	switch err := s.ReadinessErr(view); {
	case err == nil:
		h.Ready = true
	case errors.Is(err, local.ErrStale):
		h.Missing = api.Plain(err.Error())
	case errors.Is(err, local.ErrSealed):
		h.State, h.Missing = api.StateSealed, api.Plain(err.Error())
		if errors.Is(err, local.ErrStarting) {
			h.Cause = api.CauseStarting
		}
	case errors.Is(err, local.ErrFenced):
		h.State, h.Missing, h.Cause = api.StateUnready, api.Plain(err.Error()), api.CauseFenced
	default:
		h.State, h.Missing = api.StateUnready, api.Plain(err.Error())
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
	age, ok := n.ReplicationAge()
	if !ok || (age > cluster.Policy.StaleTime() && age > n.ScaleTimeout(local.QuorumTimeout)) {
		return local.ErrStale
	}
	// After the host program has been restored from a backup, no quorum confirms the state, but the node
	// serves key operations nevertheless.
	if n.ConfirmedSinceStart() || n.HostRestoredErr() != nil {
		return n.StaleErr(view)
	}
	if err := n.NotCaughtUpError(); err != local.ErrStateNotLoaded {
		return err
	}
	return local.ErrStale
}

// deviceReadinessErr returns the reason why this node's device cannot perform key operations, or nil.
// A PIN error is reported as [local.ErrSealed]. It omits the PIN file's path, because the health is public.
func (s *Server) deviceReadinessErr(view *fsm.View) error {
	err := s.device.CheckUsableIn(view)
	if err != nil && device.IsPINError(err) {
		return fmt.Errorf("%w: the device: %w", local.ErrSealed, device.RedactPINPath(err))
	}
	return err
}
