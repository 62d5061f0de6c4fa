package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// CreateDKEK opens the ceremony that generates the DKEK, shares it among all members and provisions their devices,
// and approves it.
func (op *Operator) CreateDKEK(ctx context.Context, q api.CreateDKEKRequest) (api.Ceremony, error) {
	return op.verbs.CreateDKEK(ctx, q)
}

// ImportDKEK opens the ceremony that imports a DKEK from share files, and approves it. The files are entered
// afterwards, at the members that At names.
func (op *Operator) ImportDKEK(ctx context.Context, q api.ImportDKEKRequest) (api.Ceremony, error) {
	return op.verbs.ImportDKEK(ctx, q)
}

// Reshare opens the ceremony that deals new shares of the same DKEK, and approves it.
// To retire the former DKEK, run a [Retire].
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
	return op.verbs.Escrow(ctx, q)
}

// ExportDKEK opens the ceremony that exports the DKEK as share files, and approves it. Each holder writes its file
// afterwards: see [Operator.WriteShareFile].
func (op *Operator) ExportDKEK(ctx context.Context, q api.ExportDKEKRequest) (api.Ceremony, error) {
	return op.verbs.ExportDKEK(ctx, q)
}

// ReplaceDevice opens the ceremony that provisions the blank device of a member with the DKEK, and approves it.
// With Replaces, the approval also covers the reshare that drops the share of that member. If the caller has
// already filled the device for that, it signs nothing and returns the finished ceremony, for [Operator.Wait].
func (op *Operator) ReplaceDevice(ctx context.Context, q api.ReplaceRequest) (api.Ceremony, error) {
	return op.verbs.ReplaceDevice(ctx, q)
}

// WipeDevice erases a member's device with its DKEK, after asking [TopicWipeDevice]. It returns the device as it was.
// On the node's own socket it needs no key. For dual control, see [SendGuarded].
func (op *Operator) WipeDevice(ctx context.Context, node string) (d api.DeviceDetails, ack api.Ack, err error) {
	return op.verbs.WipeDevice(ctx, node)
}

// AdoptObject makes an object that a member's device keeps aside the key NAME or NAME@VERSION. For dual control, see
// [SendGuarded].
func (op *Operator) AdoptObject(ctx context.Context, node string, slot uint32, name string) (api.Ack, error) {
	return op.verbs.AdoptObject(ctx, node, slot, name)
}

// DeleteObject deletes an object that a member's device keeps aside. No backup of it is known. For dual control, see
// [SendGuarded].
func (op *Operator) DeleteObject(ctx context.Context, node string, slot uint32) (api.Ack, error) {
	return op.verbs.DeleteObject(ctx, node, slot)
}

// RetireDevice records that a device which left with the DKEK is wiped, lost or kept, after [TopicRetireDevice].
// It returns that device. Without a KCV, Serial may also be the name of the node that had it, and Index may be 0.
func (op *Operator) RetireDevice(ctx context.Context, q api.RetireRequest) (api.FormerDevice, api.Ack, error) {
	return op.verbs.RetireDevice(ctx, q)
}

// Govern opens the ceremony that changes the operators, the number of approvals or the policy, and approves it.
// Remove takes names too. A Number of 0 is the pinned set. With IfChanged, operators to add may be there already,
// and a request that changes nothing returns [ErrUnchanged].
//
// A Policy replaces every setting but a nil DualControl, Rebuilding or RequireAudit, so start from the client's
// PolicyShow.
// Without one, the policy is as a node reports it. Nothing verifies that, so an event shows the whole policy that
// is signed.
func (op *Operator) Govern(ctx context.Context, q api.GovernRequest) (api.Ceremony, error) {
	return op.verbs.Govern(ctx, q)
}

// GuardedRequest is a request for which dual control may demand approvals.
type GuardedRequest interface {
	api.ClientAddRequest | api.ClientSetRequest | api.ClientLimitRequest | api.ClientUnlimitRequest |
		api.TokenCreateRequest | api.KeyDeleteRequest | api.MemberRemoveRequest | api.WipeRequest | api.AsideRequest
}

// SendGuarded sends a request with the client's method for it. If dual control demands approvals, it signs the
// caller's own, provided that the ceremony permits this request and nothing more:
//
//	ack, err := operator.SendGuarded(ctx, op, op.Client().ClientAdd, request)
//
// While other approvals are missing it waits, if [client.Approval] says so. Otherwise it fails with an [api.Error]
// whose Pending names the ceremony: repeat the call once that is approved.
func SendGuarded[R GuardedRequest, A any](
	ctx context.Context, op *Operator, send func(context.Context, R) (A, error), request R,
) (A, error) {
	return verbs.SendGuarded(ctx, op.verbs, send, request)
}

// Wait follows a ceremony to its end, and also the reshare that it may name as its successor. Then it gives the nodes a
// few seconds to report the result. Any end other than success is an error. It gives up if no node answers for a
// minute; the ceremony then goes on.
func (op *Operator) Wait(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return op.verbs.Wait(ctx, c)
}

// WaitFor follows a ceremony until it has a state, such as [api.CeremonyApproved], or ends. Unlike [Operator.Wait],
// it waits for no successor and no reports.
func (op *Operator) WaitFor(ctx context.Context, c api.Ceremony, state string) (api.Ceremony, error) {
	return op.verbs.WaitFor(ctx, c, state)
}
