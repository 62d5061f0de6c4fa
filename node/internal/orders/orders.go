// Package orders carries out what operators have signed for this node's device: to wipe it, or to
// adopt or delete an object that was kept aside.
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
	// Method passes an operator's signed order to the member whose device it is for.
	Method         = "node.act"
	usedOrdersFile = "device-words"
	// maxUsedOrders limits the file, and so the orders that operators can give in an hour.
	maxUsedOrders = 256
)

// Request is an operator's signed order about this node's device, as another
// member passes it on.
type Request struct {
	Statement []byte       `cbor:"1,keyasint"` // an fsm.DeviceStatement
	By        fsm.Approval `cbor:"2,keyasint"`
}

// usedOrderList is the file "device-words", deterministic CBOR. It is not sealed: a person who can
// change this disk can destroy the device's keys without it.
type usedOrderList struct {
	Used []usedOrder `cbor:"1,keyasint"`
}

// usedOrder is an order that was used. It is kept until it has expired.
type usedOrder struct {
	Request fsm.RequestID `cbor:"1,keyasint"`
	Expires int64         `cbor:"2,keyasint"`
}

// Executor carries out what operators have signed for this node's device.
type Executor struct {
	Node       *local.Node
	Pins       *approval.PinnedOperators
	Device     *device.Device
	Keys       *keys.Keys
	Ceremonies *ceremony.Manager
	mu         sync.Mutex // the file
}

// Execute checks an operator's order and carries it out, once. It believes no member that passes the
// order on, not even the leader: the operators are the pinned ones.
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
	operator, _ := o.Pins.Current().Find(q.By.Operator)
	log := n.Logger().With("act", s.Act, "serial", s.DeviceSerial, "slot", s.Slot, "name", s.Name, "operator", operator.Name)
	log.Warn("device: an operator's order is received") // the node may end before the result is logged
	if s.Act == fsm.ActWipe {
		err = o.Device.Wipe(ctx, s.DeviceSerial, o.Ceremonies.CheckCanReprovision)
	} else {
		err = o.resolveQuarantined(ctx, local.Caller{Kind: local.CallerOperator, Fingerprint: q.By.Operator, Name: operator.Name}, s)
	}
	if err != nil {
		log.Warn("device: an operator's order has failed", "reason", device.RedactPINPath(err))
	} else {
		log.Warn("device: an operator's order is carried out")
	}
	return api.Ack{Index: n.View().Index()}, err
}

// WipeForSocket erases this node's device without a signature, for the administrator of this machine,
// who could take the device out as well. It refuses the device of any other node.
func (o *Executor) WipeForSocket(ctx context.Context, node dkek.NodeID, serial string) error {
	if node != o.Node.ID() {
		return &api.Error{Code: api.CodeForbidden, Message: "the socket wipes this node's own device only", Hint: "ask as an operator"}
	}
	return o.Device.Wipe(ctx, serial, o.Ceremonies.CheckCanReprovision)
}

// checkTarget refuses an order for another node, device or incarnation.
func (o *Executor) checkTarget(ctx context.Context, s *fsm.DeviceStatement) error {
	n := o.Node
	refuse := func(format string, args ...any) error {
		return &fsm.Error{Code: fsm.Conflict, Message: "the operator's order is for " + fmt.Sprintf(format, args...) + ": nothing was done"}
	}
	if s.Node != n.ID() {
		return refuse("node %v, and this is %s", s.Node, n.Name())
	}
	if cluster, ok := n.View().Cluster(); !ok || s.Incarnation != cluster.Incarnation {
		return refuse("incarnation %d, and this is %d", s.Incarnation, cluster.Incarnation)
	}
	info, err := o.Device.Info(ctx)
	if err != nil {
		return err
	}
	if s.DeviceKind != info.Kind || s.DeviceSerial != info.Serial {
		return refuse("device %.32s %.64s, and the one here is %s %.64s",
			text.SanitiseLabel(s.DeviceKind), text.SanitiseLabel(s.DeviceSerial), info.Kind, text.SanitiseLabel(info.Serial))
	}
	return nil
}

// consumeOrder records on disk that an order is used, and refuses an order that was used before or has
// expired. The log's time counts too: an expired order stays expired if the clock is set back.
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

// recordUsed writes to disk that an order, or the ceremony that permits one, is used. It refuses the second use.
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
		return &fsm.Error{Code: fsm.TooMany, Message: "this node has carried out too many operators' orders in the last hour: try again later"}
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
		return nil, fmt.Errorf("node: device: the file %q cannot be read, so it is not known which orders of operators were used: "+
			"move it away when %v have passed, or act over this node's socket: %w", usedOrdersFile, fsm.MaxDeviceCommandTTL, err)
	}
	return record.Used, nil
}

// resolveQuarantined adopts or deletes an object that is kept aside, as an operator has signed.
func (o *Executor) resolveQuarantined(ctx context.Context, caller local.Caller, s *fsm.DeviceStatement) error {
	if s.Act == fsm.ActDelete {
		return o.Keys.DeleteQuarantined(ctx, caller, hsm.Slot(s.Slot))
	}
	_, err := o.Keys.Adopt(ctx, caller, hsm.Slot(s.Slot), s.Name)
	if errors.Is(err, fsm.NotFound) && keys.HasImportedVersion(o.Node.View(), s.Name) {
		return o.Node.AwaitAudit(ctx) // an earlier order adopted it, and the answer was lost
	}
	return err
}
