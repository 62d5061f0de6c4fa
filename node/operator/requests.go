package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// A method that "opens and approves" a ceremony has a node create the ceremony, checks it against the request q, and
// signs the caller's own approval. The ceremony runs once enough operators have approved it: see [Operator.Wait].

// CreateDKEK opens the ceremony that generates the DKEK, shares it among all members and provisions their devices,
// and approves it.
func (op *Operator) CreateDKEK(ctx context.Context, q api.CreateDKEKRequest) (api.Ceremony, error) {
	return op.verbs.CreateDKEK(ctx, q)
}

// ImportDKEK opens the ceremony that imports a DKEK from share files, and approves it. The files are entered
// afterwards, at the members in q.At: see [Operator.EnterShares].
func (op *Operator) ImportDKEK(ctx context.Context, q api.ImportDKEKRequest) (api.Ceremony, error) {
	return op.verbs.ImportDKEK(ctx, q)
}

// Reshare opens the ceremony that deals new shares of the same DKEK, and approves it.
// To retire the former DKEK, plan a [ClusterChange] with Retire.
func (op *Operator) Reshare(ctx context.Context, q api.ReshareRequest) (api.Ceremony, error) {
	return op.verbs.Reshare(ctx, q)
}

// Drill opens the ceremony that verifies the shares and a sample of the wrapped keys on a scratch device, and
// approves it.
func (op *Operator) Drill(ctx context.Context, q api.DrillRequest) (api.Ceremony, error) {
	return op.verbs.Drill(ctx, q)
}

// Escrow opens the ceremony that deals shares of the DKEK to people, and approves it. Their files are written
// afterwards, at the nodes: see [Operator.WriteEscrowFiles].
func (op *Operator) Escrow(ctx context.Context, q api.EscrowRequest) (api.Ceremony, error) {
	// At command version 14, nodes cannot tell such a request from a plan's step, whose files may be collected.
	if marker.HasStep(q.Reason) && q.PlanStep == (api.StepRef{}) {
		return api.Ceremony{}, session.Invalidf("the reason for an escrow must not begin with [plan ID step N]")
	}
	return op.verbs.Escrow(ctx, q)
}

// ExportDKEK opens the ceremony that exports the DKEK as share files, and approves it. Each holder writes its file
// afterwards: see [Operator.WriteShareFile].
func (op *Operator) ExportDKEK(ctx context.Context, q api.ExportDKEKRequest) (api.Ceremony, error) {
	return op.verbs.ExportDKEK(ctx, q)
}

// ReplaceDevice opens the ceremony that provisions the blank device of a member with the DKEK, and approves it.
// If q.Replaces is set, the approval also covers the reshare that drops the replaced member's share. If the caller has
// already provisioned the device for that replacement, ReplaceDevice signs nothing and returns the finished ceremony,
// which can be passed to [Operator.Wait].
func (op *Operator) ReplaceDevice(ctx context.Context, q api.ReplaceRequest) (api.Ceremony, error) {
	return op.verbs.ReplaceDevice(ctx, q)
}

// WipeDevice erases a member's device, including its DKEK, after prompting with [TopicWipeDevice]. It returns the
// device's previous details. On the node's own Unix socket, it requires no key. For dual control, see [SendGuarded].
// The node refuses if the device is the last working one for a key.
func (op *Operator) WipeDevice(ctx context.Context, node string) (d api.DeviceDetails, ack api.Ack, err error) {
	return op.verbs.WipeDevice(ctx, node, false /* acceptLoss */)
}

// WipeLastDevice is like [Operator.WipeDevice], but accepts that keys are left without a working device.
func (op *Operator) WipeLastDevice(ctx context.Context, node string) (d api.DeviceDetails, ack api.Ack, err error) {
	return op.verbs.WipeDevice(ctx, node, true /* acceptLoss */)
}

// AdoptObject turns a quarantined object in a member's device into a key of the cluster. name is NAME or NAME@VERSION.
// For dual control, see [SendGuarded].
func (op *Operator) AdoptObject(ctx context.Context, node string, slot uint32, name string) (api.Ack, error) {
	return op.verbs.AdoptObject(ctx, node, slot, name)
}

// DeleteObject deletes a quarantined object from a member's device. The cluster knows of no backup of such an object.
// For dual control, see [SendGuarded].
func (op *Operator) DeleteObject(ctx context.Context, node string, slot uint32) (api.Ack, error) {
	return op.verbs.DeleteObject(ctx, node, slot)
}

// RetireDevice records that a device which left the cluster with the DKEK was wiped, lost or kept, after prompting with
// [TopicRetireDevice]. It returns the device's entry in the list of former devices.
//
// Normally q.Serial and q.Index identify that entry. q.Serial may instead be the name of the node that had the device,
// and q.Index may be 0. These shorthands do not apply if q.KCV is set, which reports the loss of a device even if it
// has no entry.
func (op *Operator) RetireDevice(ctx context.Context, q api.RetireRequest) (api.FormerDevice, api.Ack, error) {
	return op.verbs.RetireDevice(ctx, q)
}

// Govern opens the ceremony that changes the operators, the number of approvals or the policy, and approves it.
// q.Remove also accepts names, and a q.Number of 0 means the pinned operator set. With q.IfChanged, the operators to
// add may already exist, and a request that changes nothing returns [ErrUnchanged].
//
// q.Policy replaces every setting except a nil DualControl, Rebuilding or RequireAudit, so start from the result of
// the client's PolicyShow. If q.Policy is nil, the ceremony contains the policy that a node reports. That report is
// not verified, so an event shows the whole policy that is signed.
func (op *Operator) Govern(ctx context.Context, q api.GovernRequest) (api.Ceremony, error) {
	return op.verbs.Govern(ctx, q)
}

// GuardedRequest is a request for which dual control may require approvals.
type GuardedRequest interface {
	api.ClientAddRequest | api.ClientSetRequest | api.ClientLimitRequest | api.ClientUnlimitRequest |
		api.TokenCreateRequest | api.KeyDeleteRequest | api.MemberRemoveRequest | api.WipeRequest | api.AsideRequest
}

// SendGuarded sends a request by calling send, the client's method for that request. If dual control requires
// approvals, it signs the caller's approval, provided that the ceremony permits this request and nothing more:
//
//	ack, err := operator.SendGuarded(ctx, op, op.Client().ClientAdd, request)
//
// If further approvals are required, it waits for them if [client.Approval] is configured to wait. Otherwise it returns
// an [api.Error] whose Pending field identifies the ceremony. Repeat the call once that ceremony is approved.
func SendGuarded[R GuardedRequest, A any](
	ctx context.Context, op *Operator, send func(context.Context, R) (A, error), request R,
) (A, error) {
	return verbs.SendGuarded(ctx, op.verbs, send, request)
}

// Wait waits for a ceremony to end. If the ceremony has a successor, a reshare that was approved along with it, Wait
// waits for that too. Then it allows the nodes a few seconds to report the result.
//
// Any outcome other than success is an error. Wait also fails if no node responds for a minute, which does not stop
// the ceremony.
func (op *Operator) Wait(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return op.verbs.Wait(ctx, c)
}

// WaitFor waits until a ceremony reaches the given state, such as [api.CeremonyApproved], or ends. Unlike
// [Operator.Wait], it does not wait for a successor or for the nodes' reports.
func (op *Operator) WaitFor(ctx context.Context, c api.Ceremony, state string) (api.Ceremony, error) {
	return op.verbs.WaitFor(ctx, c, state)
}
