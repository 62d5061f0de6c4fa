// Package orders executes signed device commands, called orders. With an order, an operator wipes this
// node's device, or adopts or deletes a quarantined object: one in the device that the cluster does not know.
//
// Start with [Executor.Execute]. It verifies an order against the pinned operators, which the node has
// verified and stored locally. To prevent replay, it records the order on disk before executing it.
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
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	// Method is the RPC that forwards an order to the member that has the device.
	Method         = "node.act"
	usedOrdersFile = "device-words"
	// maxUsedOrders limits the entries in usedOrdersFile, and thereby the rate of orders.
	maxUsedOrders = 256
)

// A Request is an order together with the operator's signature. It is the argument of [Method].
type Request struct {
	Statement []byte       `cbor:"1,keyasint"` // an fsm.DeviceStatement
	By        fsm.Approval `cbor:"2,keyasint"`
}

// A usedOrderList is the content of usedOrdersFile, in deterministic CBOR. The file is not sealed,
// because anyone who can modify this disk can destroy the device's keys anyway.
type usedOrderList struct {
	Used []usedOrder `cbor:"1,keyasint"`
}

// A usedOrder identifies an order or a permit that has been consumed. It is retained until it expires.
type usedOrder struct {
	Request fsm.RequestID `cbor:"1,keyasint"`
	Expires int64         `cbor:"2,keyasint"`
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
func (o *Executor) Execute(ctx context.Context, q Request) (api.Ack, error) {
	n := o.Node
	view, viewErr := n.BestEffortView(ctx) // the operator may have been added a moment ago
	o.Pins.Sync(view)
	s, err := fsm.VerifyDeviceStatement(o.Pins.Current(), q.Statement, q.By)
	if err == nil {
		err = o.checkTarget(ctx, s)
	}
	if viewErr != nil && local.IsStateRefusal(err) {
		err = local.UnconfirmedError(err, viewErr)
	}
	if err != nil {
		return api.Ack{}, err
	}
	if err := o.consumeOrder(s); err != nil {
		return api.Ack{}, err
	}
	if err := o.consumePermit(ctx, view, s.Permit(q.By.Operator)); err != nil {
		return api.Ack{}, err
	}

	// Log the order first, in case the node exits before the result is logged.
	operator, _ := o.Pins.Current().Find(q.By.Operator)
	log := n.Logger().With(
		"act", s.Act, "serial", s.DeviceSerial, "slot", s.Slot, "name", s.Name, "operator", operator.Name)
	log.Warn("device: an operator's order is received")
	if s.Act == fsm.ActWipe {
		err = o.Device.Wipe(ctx, s.DeviceSerial, o.Ceremonies.CheckCanReprovision)
	} else {
		err = o.resolveQuarantined(ctx,
			local.Caller{Kind: local.CallerOperator, Fingerprint: q.By.Operator, Name: operator.Name}, s)
	}
	if err != nil {
		log.Warn("device: an operator's order has failed", "reason", device.RedactPINPath(err))
	} else {
		log.Warn("device: an operator's order is carried out")
	}
	return api.Ack{Index: n.View().Index()}, err
}

// WipeForSocket erases this node's device for a caller on the local socket. It requires no signature,
// because the machine's administrator could equally remove the device. It refuses any other node's device.
func (o *Executor) WipeForSocket(ctx context.Context, node dkek.NodeID, serial string) error {
	if node != o.Node.ID() {
		return &api.Error{
			Code: api.CodeForbidden, Message: "the socket wipes this node's own device only",
			Hint: "ask as an operator",
		}
	}
	return o.Device.Wipe(ctx, serial, o.Ceremonies.CheckCanReprovision)
}

// checkTarget returns an error if the order is for another node, device or incarnation of the cluster.
func (o *Executor) checkTarget(ctx context.Context, s *fsm.DeviceStatement) error {
	n := o.Node
	refuse := func(format string, args ...any) error {
		return &fsm.Error{
			Code:    fsm.Conflict,
			Message: "the operator's order is for " + fmt.Sprintf(format, args...) + ": nothing was done",
		}
	}
	if s.Node != n.ID() {
		return refuse("node %v, and this is %s", s.Node, n.Name())
	}
	cluster, ok := n.View().Cluster()
	if !ok {
		return refuse("incarnation %d, and this node has not received the cluster's state yet", s.Incarnation)
	}
	if s.Incarnation != cluster.Incarnation {
		return refuse("incarnation %d, and this is %d", s.Incarnation, cluster.Incarnation)
	}
	info, err := o.Device.Info(ctx)
	if err != nil {
		return err
	}
	if s.DeviceKind != info.Kind || s.DeviceSerial != info.Serial {
		return refuse("device %.32s %.64s, and the one here is %s %.64s",
			text.SanitiseLabel(s.DeviceKind), text.SanitiseLabel(s.DeviceSerial),
			info.Kind, text.SanitiseLabel(info.Serial))
	}
	return nil
}

// consumeOrder records on disk that an order has been used. It refuses an order that was used before,
// has expired, or expires more than fsm.MaxDeviceCommandTTL from now.
func (o *Executor) consumeOrder(s *fsm.DeviceStatement) error {
	switch now := o.now(); {
	case now >= s.Expires:
		return o.Node.ExpiredError(o.Node.View(), "the operator's order, which can be signed again,", s.Expires)
	case s.Expires-now > fsm.MaxDeviceCommandTTL.Milliseconds():
		return &fsm.Error{
			Code: fsm.BadRequest,
			Message: fmt.Sprintf("the operator's order lasts longer than %v from now: see whether the clocks are right",
				words.Duration(fsm.MaxDeviceCommandTTL)),
		}
	}
	return o.recordUsed(usedOrder{s.Request, s.Expires})
}

// recordUsed adds an order or a permit to usedOrdersFile, and removes the expired entries. It fails if
// the ID is already listed or the file is full.
func (o *Executor) recordUsed(order usedOrder) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := o.now()
	used, err := o.loadUsed()
	if err != nil {
		return err
	}
	if slices.ContainsFunc(used, func(u usedOrder) bool { return u.Request == order.Request }) {
		return &fsm.Error{
			Code:    fsm.Exists,
			Message: "the operator's order was used before, and counts once: look with nodectl device info, and sign another one if it had no effect",
		}
	}
	used = slices.DeleteFunc(used, func(u usedOrder) bool { return now >= u.Expires })
	if len(used) >= maxUsedOrders {
		return &fsm.Error{
			Code:    fsm.TooMany,
			Message: "this node has carried out too many operators' orders in the last hour: try again later",
		}
	}
	content, err := local.WireEncoder.Marshal(usedOrderList{append(used, order)})
	if err == nil {
		err = o.Node.Files().Write(usedOrdersFile, content)
	}
	if err != nil {
		return fmt.Errorf("node: device: nothing was done: %w", err)
	}
	return nil
}

func (o *Executor) loadUsed() ([]usedOrder, error) {
	content, err := o.Node.Files().Read(usedOrdersFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	var record usedOrderList
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &record)
	}
	if err != nil {
		return nil, fmt.Errorf(
			"node: device: the file %q cannot be read, so it is not known which orders of operators were used: "+
				"move it away when %v have passed, or act over this node's socket: %w",
			usedOrdersFile, fsm.MaxDeviceCommandTTL, err)
	}
	return record.Used, nil
}

// resolveQuarantined adopts or deletes a quarantined object, as the order specifies.
func (o *Executor) resolveQuarantined(ctx context.Context, caller local.Caller, s *fsm.DeviceStatement) error {
	if s.Act == fsm.ActDelete {
		return o.Keys.DeleteQuarantined(ctx, caller, hsm.Slot(s.Slot))
	}
	_, err := o.Keys.Adopt(ctx, caller, hsm.Slot(s.Slot), s.Name)
	if errors.Is(err, fsm.NotFound) && keys.HasImportedVersion(o.Node.View(), s.Name) {
		return o.Node.AwaitAudit(ctx) // a previous order adopted the object, but its response was lost
	}
	return err
}
