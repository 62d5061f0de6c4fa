package node

import (
	"context"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Ready returns nil if this node can use keys, and otherwise the reason why it cannot, such as [ErrSealed],
// [ErrNoCluster], [ErrNoDKEK] or [ErrStale]. It contacts no other node and returns immediately, so a program
// can call it from its own readiness check.
//
// If the node uses the host program's Raft log, the program should not be the leader while Ready returns an
// error. Run [Node.HandOnLead] to transfer leadership in that case.
func (n *Node) Ready() error { return n.api.ReadinessErr(n.local.View()) }

// apiBackend extends Node with the methods that package httpapi needs, without adding them to the public API.
type apiBackend struct{ *Node }

// InitCluster creates a cluster as [Node.Init] does. The caller has already applied the default of dual control.
func (n apiBackend) InitCluster(ctx context.Context, settings fsm.Init) error {
	_, err := n.Init(ctx, InitOptions{
		Name: settings.Name, Operators: settings.Operators, Approvals: settings.Approvals, Policy: settings.Policy,
		NoDualControl: !settings.Policy.DualControl,
	})
	return err
}

// SealCopyVerifiedAt returns when a copy of the seal secret was last verified, or nil if none has been.
func (n apiBackend) SealCopyVerifiedAt() *time.Time { return n.sealCopyVerifiedAt.Load() }

// CanBeSwapped reports whether the kernel may write the node's keys to swap. A node without a data directory is for
// tests, so its keys need no protection.
func (n apiBackend) CanBeSwapped() bool {
	return n.config.Dir != "" && secret.CanBeSwapped(os.DirFS("/"))
}

// CertificateWarning returns the status warning about the API's certificate files, or "" if there is none.
func (n apiBackend) CertificateWarning() string {
	if n.certificate == nil {
		return ""
	}
	return n.certificate.Warning(n.local.Now())
}

// SpaceErr returns the error from writing the local copy of the state or a Raft snapshot, or nil. These files
// are large, so writing them can fail while the node otherwise still works.
func (n apiBackend) SpaceErr() error {
	if err := n.stateCopy.writeErr.Load(); err != nil {
		return *err
	}
	if m, err := n.local.Membership(); err == nil {
		return m.Log.SnapshotWriteErr()
	}
	return nil
}
