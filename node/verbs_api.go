package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// Ready returns what prevents this node from using keys, or nil. A program can use it for
// its own readiness. Possible reasons include [ErrSealed], [ErrNoCluster], [ErrNoDKEK]
// and [ErrStale]. It asks no other node and returns at once.
//
// A program whose own log the node uses should not lead that log while Ready is not nil: run
// [Node.HandOnLead].
func (n *Node) Ready() error { return n.api.ReadinessErr(n.local.View()) }

// Explain returns the error that the HTTP API would send for an error of this package: an
// *[api.Error], or nil for nil. It is for programs that answer requests themselves.
func (n *Node) Explain(err error) error {
	if err == nil {
		return nil
	}
	return n.api.TranslateAndLogError(err)
}

// apiBackend has the methods that the HTTP API needs from the node as a whole.
type apiBackend struct{ *Node }

// InitCluster is Init.
func (n apiBackend) InitCluster(ctx context.Context, first fsm.Init, hostChecked bool) error {
	_, err := n.initCluster(ctx, hostChecked, InitOptions{
		Name: first.Name, Operators: first.Operators, Approvals: first.Approvals, Policy: first.Policy,
		RebuiltFrom: first.RebuiltFrom,
	})
	return err
}

// SealCopyVerifiedAt returns when a copy of the seal secret was last shown; nil: never.
func (n apiBackend) SealCopyVerifiedAt() *time.Time { return n.sealCopyVerifiedAt.Load() }

// CertificateWarning returns what status says about the ordinary certificate; "" if there
// is nothing to say.
func (n apiBackend) CertificateWarning() string {
	if n.certificate == nil {
		return ""
	}
	return n.certificate.Warning(n.local.Now())
}

// SpaceErr returns which large file cannot be written and why, although the node works, or nil.
func (n apiBackend) SpaceErr() error {
	if err := n.stateCopy.writeErr.Load(); err != nil {
		return *err
	}
	if m, err := n.local.Membership(); err == nil {
		return m.Log.SnapshotWriteErr()
	}
	return nil
}
