// Package verbs implements the individual commands (verbs) of an operator, such as resharing the DKEK (device key
// encryption key) or removing a member. Package operator documents each verb in full.
//
// Start with [Verbs] and its open method. Most verbs open a ceremony, an operation that the cluster runs once enough
// operators have signed its ceremony request. A node composes that request, and the node may be malicious. A verb
// therefore approves a ceremony only after comparing it with the caller's request and with the pins: the operators and
// members that the caller has verified and stored locally.
package verbs

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// Verbs executes individual operator requests. It verifies the ceremonies that nodes open for them, and delegates
// the approval to Approver.
type Verbs struct {
	*session.Session
	Approver Approver
}

// Approver decides whether to approve a ceremony with the caller's key. It represents either the person who made the
// request, or a step of a plan that this person has reviewed.
type Approver interface {
	// RefreshPins updates the pinned members, before a ceremony is compared with them.
	RefreshPins(ctx context.Context) error
	// WarnIfUnseen shows the warnings that find returns, unless the person has already seen them.
	WarnIfUnseen(find func() []string)

	// MayReuseCeremony reports whether an open ceremony with this reason may be an earlier attempt at the same request.
	MayReuseCeremony(reason string) bool
	// AcceptsLifetime reports whether the lifetime of an earlier attempt is acceptable in place of the requested one.
	AcceptsLifetime(got, want time.Duration) bool

	// CheckMembersAndExpiry checks the members and expiry of a ceremony that otherwise matches the caller's request.
	CheckMembersAndExpiry(ctx context.Context, request *fsm.CeremonyRequest, lifetime time.Duration) error
	// Approve signs the caller's approval, or returns an error that explains why it did not.
	Approve(ctx context.Context, c api.Ceremony) (api.Ceremony, error)
	// SendGuarded calls send, and approves the ceremony that dual control may open for that request.
	// matches reports whether that ceremony's permit covers the request and nothing more.
	SendGuarded(ctx context.Context, send func(context.Context) error, matches func(*fsm.Permit) bool) error
}

// SendGuarded sends a request that may require approvals under dual control, the setting under which several operators
// must agree to a change. A caller without a key, on a node's Unix socket, sends the request without approving it.
func SendGuarded[R verify.GuardedRequest, A any](
	ctx context.Context, v *Verbs, send func(context.Context, R) (A, error), request R,
) (response A, err error) {
	if v.IsKeylessOnSocket() {
		return send(ctx, request)
	}
	sendRequest := func(ctx context.Context) (err error) {
		response, err = send(ctx, request)
		return err
	}
	err = v.Approver.SendGuarded(ctx, sendRequest, func(p *fsm.Permit) bool { return verify.PermitMatches(p, request) })
	return response, err
}

// warnOfLoweredProtections warns of the protections that the cluster would lose if change were applied to node.
// A protection is a safeguard that the status assesses. change is the method that simulates the command.
func (v *Verbs) warnOfLoweredProtections(ctx context.Context, change func(*safety.Projection, string), node string) {
	v.Approver.WarnIfUnseen(func() []string {
		return describe.LoweredProtections(v.WithTrace(ctx), v.Client, change, node)
	})
}
