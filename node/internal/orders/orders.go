// Package orders executes signed device commands, called orders. With an order, an operator wipes this
// node's device, or resolves a quarantined object: one in the device that the cluster does not know. The
// operator either deletes the object, or adopts it as a key of the cluster.
//
// Start with [Executor.Execute]. It verifies an order against the pinned operators, which the node has
// verified and stored locally. To prevent replay, it records the order on disk before executing it.
//
// Under the cluster's dual control setting, a wipe or a deletion also requires a permit: the operators'
// approval of that one action. A permit is likewise recorded, so that it can be used only once.
//
// Without dual control, one operator's signature is sufficient, because no share leaves any node and only
// one device is affected. A single operator can therefore delete quarantined objects, but so could an
// attacker who controls the machine. And if a deletion needed all operators, one lost operator key would
// make it impossible to free space in a full device.
//
// If the data directory is restored from an older copy, the node no longer knows which orders were used.
// An order is valid for at most an hour, which limits such a replay.
package orders

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	// Method is the RPC that forwards an order to the member that has the device.
	Method = "node.act"
	// usedOrdersFile lists the consumed orders and permits, so that they cannot be replayed.
	usedOrdersFile = "device-words"
	// maxUsedOrders limits the entries in usedOrdersFile, and thereby the rate of orders.
	maxUsedOrders = 256
)

// A Request is an order together with the operator's signature. It is the argument of [Method].
type Request struct {
	Statement []byte       `cbor:"1,keyasint"` // an fsm.DeviceStatement
	By        fsm.Approval `cbor:"2,keyasint"` // the operator's fingerprint and signature

	// AcceptLoss permits a wipe of the last working device for a key. It is not signed, because the check relies on
	// the members' reports, so a malicious member could defeat it anyway by claiming to have a working device.
	AcceptLoss bool `cbor:"3,keyasint,omitempty"`
}

// AcceptLossSince is the command version that a member must support to decode [Request.AcceptLoss].
const AcceptLossSince = 15

// A usedOrderList is the content of usedOrdersFile, in deterministic CBOR. The file is not sealed,
// because anyone who can modify this disk can destroy the device's keys anyway.
type usedOrderList struct {
	Used []usedOrder `cbor:"1,keyasint"`
}

// A usedOrder identifies an order or a permit that has been consumed. It is retained until it expires.
type usedOrder struct {
	Request fsm.RequestID `cbor:"1,keyasint"`
	Expires int64         `cbor:"2,keyasint"` // in Unix milliseconds
}

// An Executor verifies and executes the orders for this node's device.
type Executor struct {
	Node       *local.Node
	Pins       *approval.PinnedOperators
	Device     *device.Device
	Keys       *keys.Keys
	Ceremonies *ceremony.Manager
	mu         sync.Mutex // guards usedOrdersFile
}

// Execute verifies an order and executes it at most once. It checks the signature against the pinned
// operators, and so does not trust the forwarding member or the leader. A valid order is consumed
// even if its execution fails.
func (e *Executor) Execute(ctx context.Context, req Request) (api.Ack, error) {
	// Try to read the latest state, because the operator may have been added a moment ago. If no quorum
	// responds, quorumErr is set and view is the local state.
	view, quorumErr := e.Node.BestEffortView(ctx)
	e.Pins.Sync(view)
	order, err := e.verifyOrder(ctx, req)
	if quorumErr != nil && local.IsStateRefusal(err) {
		// A newer state might allow the order, so report the refusal as retryable.
		return api.Ack{}, local.UnconfirmedError(err, quorumErr)
	}
	if err != nil {
		return api.Ack{}, err
	}
	if err := e.consumeOrder(order); err != nil {
		return api.Ack{}, err
	}
	// order.Permit describes the permit that the signer needs under dual control. It is nil for an adoption.
	if err := e.consumePermit(ctx, view, order.Permit(req.By.Operator)); err != nil {
		return api.Ack{}, err
	}

	// Log the order first, in case the node exits before the result is logged.
	operator, _ := e.Pins.Current().Find(req.By.Operator)
	log := e.Node.Logger().With("act", order.Act, "serial", order.DeviceSerial, "slot", order.Slot,
		"name", order.Name, "operator", operator.Name)
	log.Warn("device: received an operator's signed request to wipe the device, or adopt or delete a quarantined key")
	if order.Act == fsm.ActWipe {
		err = e.Device.Wipe(ctx, order.DeviceSerial, req.AcceptLoss, e.Ceremonies.CheckCanReprovision)
	} else {
		caller := local.Caller{Kind: local.CallerOperator, Fingerprint: req.By.Operator, Name: operator.Name}
		err = e.resolveQuarantined(ctx, caller, order)
	}
	if err != nil {
		log.Warn("device: an operator's signed request failed", "reason", device.RedactPINPath(err),
			"hint", fmt.Sprintf("the %s request for device %s is not retried: %s",
				order.Act, order.DeviceSerial, hints.For(cause.OrderSpent)))
	} else {
		log.Warn("device: completed an operator's signed request")
	}
	return api.Ack{Index: e.Node.View().Index()}, err
}

// WipeForSocket erases this node's device for a caller on the local socket. It requires no signature,
// because the machine's administrator could equally remove the device. It refuses any other node's device.
func (e *Executor) WipeForSocket(ctx context.Context, node dkek.NodeID, serial string, acceptLoss bool) error {
	if node != e.Node.ID() {
		return &api.Error{
			Code: api.CodeForbidden, Message: "another node's device cannot be wiped over this node's local socket",
			Hint: "run the command as an operator",
		}
	}
	return e.Device.Wipe(ctx, serial, acceptLoss, e.Ceremonies.CheckCanReprovision)
}

// verifyOrder decodes the order in req, and checks its signature and its target.
func (e *Executor) verifyOrder(ctx context.Context, req Request) (*fsm.DeviceStatement, error) {
	order, err := fsm.VerifyDeviceStatement(e.Pins.Current(), req.Statement, req.By)
	if err != nil {
		return nil, err
	}
	return order, e.checkTarget(ctx, order)
}

// checkTarget returns an error if the order is for another node, device or incarnation of the cluster.
func (e *Executor) checkTarget(ctx context.Context, order *fsm.DeviceStatement) error {
	n := e.Node
	refuse := func(format string, args ...any) error {
		return &fsm.Error{
			Code: fsm.Conflict,
			Message: "the signed request is for " + fmt.Sprintf(format, args...) + ": nothing was done; " +
				"check the node and its device, then sign a new request",
		}
	}
	if order.Node != n.ID() {
		return refuse("node %v, but this node is %s", order.Node, n.Name())
	}
	cluster, ok := n.View().Cluster()
	if !ok {
		return refuse("a cluster state (incarnation %d) that this node has not received yet", order.Incarnation)
	}
	if order.Incarnation != cluster.Incarnation {
		return refuse("incarnation %d of the cluster, but this node is in incarnation %d (each recovery or restore "+
			"starts a new one)", order.Incarnation, cluster.Incarnation)
	}
	info, err := e.Device.Info(ctx)
	if err != nil {
		return err
	}
	if order.DeviceKind != info.Kind || order.DeviceSerial != info.Serial {
		return refuse("device %.32s %.64s, but this node's device is %s %.64s",
			text.SanitiseLabel(order.DeviceKind), text.SanitiseLabel(order.DeviceSerial),
			info.Kind, text.SanitiseLabel(info.Serial))
	}
	return nil
}

// consumeOrder records on disk that an order has been used. It refuses an order that was used before,
// has expired, or expires more than fsm.MaxDeviceCommandTTL from now.
func (e *Executor) consumeOrder(order *fsm.DeviceStatement) error {
	switch now := e.now(); {
	case now >= order.Expires:
		return e.Node.ExpiredError(e.Node.View(), "the operator's request must be signed again: it", order.Expires)
	case order.Expires-now > fsm.MaxDeviceCommandTTL.Milliseconds():
		return &fsm.Error{
			Code: fsm.BadRequest,
			Message: fmt.Sprintf("the signed request must expire within %v, but is valid for longer: "+
				"check that the operator's and the node's clocks are correct",
				words.Duration(fsm.MaxDeviceCommandTTL)),
		}
	}
	return e.recordUsed(usedOrder{Request: order.Request, Expires: order.Expires})
}

// recordUsed adds an order or a permit to usedOrdersFile, and removes the expired entries. It fails if
// the ID is already listed or the file is full.
func (e *Executor) recordUsed(order usedOrder) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	now := e.now()
	used, err := e.loadUsed()
	if err != nil {
		return err
	}
	if slices.ContainsFunc(used, func(u usedOrder) bool { return u.Request == order.Request }) {
		return cause.OrderSpent.Wrap(&fsm.Error{Code: fsm.Exists, Message: "the signed request has already been used"})
	}
	used = slices.DeleteFunc(used, func(u usedOrder) bool { return now >= u.Expires })
	if len(used) >= maxUsedOrders {
		return &fsm.Error{
			Code:    fsm.TooMany,
			Message: "this node has executed too many signed device requests in the last hour: try again later",
		}
	}
	content, err := local.WireEncoder.Marshal(usedOrderList{append(used, order)})
	if err == nil {
		err = e.Node.Files().Write(usedOrdersFile, content)
	}
	if err != nil {
		return fmt.Errorf("node: device: nothing was done, because the signed request could not be recorded: %w", err)
	}
	return nil
}

func (e *Executor) loadUsed() ([]usedOrder, error) {
	content, err := e.Node.Files().Read(usedOrdersFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	var record usedOrderList
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &record)
	}
	if err != nil {
		return nil, fmt.Errorf(
			"node: device: cannot read the file %q, which prevents the reuse of signed requests: "+
				"wait %v, until all used requests have expired, and then move the file away. "+
				"Meanwhile, use this node's local socket: %w",
			usedOrdersFile, fsm.MaxDeviceCommandTTL, err)
	}
	return record.Used, nil
}

// resolveQuarantined adopts or deletes a quarantined object, as the order specifies.
func (e *Executor) resolveQuarantined(ctx context.Context, caller local.Caller, order *fsm.DeviceStatement) error {
	if order.Act == fsm.ActDelete {
		return e.Keys.DeleteQuarantined(ctx, caller, hsm.Slot(order.Slot))
	}
	// Adopting a foreign object into an existing key can need approvals. The order is already consumed, so the client
	// must not wait for them by repeating it, which it would do after an error with Pending. The operator signs a new
	// order once the ceremony is approved.
	_, err := e.Keys.Adopt(keys.WithApproval(ctx, keys.ApprovalOptions{}), caller, hsm.Slot(order.Slot), order.Name)
	if unapproved, ok := errors.AsType[*api.Error](err); ok && unapproved.Pending != nil {
		return &api.Error{Code: unapproved.Code, Message: unapproved.Message, Hint: unapproved.Hint}
	}
	if errors.Is(err, fsm.NotFound) && keys.HasImportedVersion(e.Node.View(), order.Name) {
		// A previous order adopted the object, but its response was lost. As for any change, report success
		// only once the required audit sinks have the record.
		return e.Node.AwaitAudit(ctx)
	}
	return err
}
