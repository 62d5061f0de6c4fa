package keys

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/signature"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/balance"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file runs an authorised operation in this node's own device.
//
// A hardware device has a queue, which admits only as many operations as the device can perform at a time.
// An operation blocks until it acquires a ticket, and releases the ticket when it completes. From the time
// in between, the queue estimates the device's speed for that kind of work (see [authorisedOp.workFor]).
// Nodes use these estimates to choose the fastest device.

// queueAndOperate performs op in this node's device and sets result.Output. For a hardware device, op
// first waits in the device's queue.
func (k *Keys) queueAndOperate(ctx context.Context, auth *authorisedOp, op *Operation,
	result *OperationResult) (err error) {
	dev := k.device
	if dev.IsHardware() {
		var ticket *balance.Ticket
		ticket, err = dev.Queue().Acquire(ctx, auth.workFor(op.Verb, op.Input, k.node.ID()))
		if err != nil {
			return err
		}
		defer func() { ticket.Release(k.queueOutcome(ctx, err)) }()
	}
	return k.loadAndOperate(ctx, auth, op, result)
}

// queueAndOperateDetached is like [Keys.queueAndOperate], for an operation that may also be sent to other
// members' devices. ctx is cancelled if one of those completes it first.
//
// A hardware device continues to work on an operation that it has started, cancelled or not. A started
// operation therefore runs under a context that is detached from ctx, and keeps its place in the queue
// until the device responds. This lets the queue detect that the device hangs, and that it has recovered.
// Once ctx is done, the device has at most [forwardTimeout] more to respond.
func (k *Keys) queueAndOperateDetached(ctx context.Context, auth *authorisedOp, op *Operation,
	result *OperationResult) error {
	if !k.device.IsHardware() {
		return k.loadAndOperate(ctx, auth, op, result)
	}
	ticket, err := k.device.Queue().Acquire(ctx, auth.workFor(op.Verb, op.Input, k.node.ID()))
	if err != nil {
		return err
	}
	outcome := balance.Failed // the queue gets no measurement, unless the device responds in time
	defer func() { ticket.Release(outcome) }()
	if err := ctx.Err(); err != nil {
		return err
	}

	detachedCtx, cancel := context.WithCancelCause(k.node.Context())
	defer cancel(nil)
	stop := context.AfterFunc(ctx, func() {
		// ctx is done. Give the device some more time, and then cancel the operation. With the cause
		// DeadlineExceeded, the cancellation counts as a failure of the device. A device that is
		// generating a key is expected to be slow, so it gets a plain cancellation.
		timedOut := wait.Sleep(detachedCtx, forwardTimeout)
		if timedOut && !k.device.IsGenerating() {
			cancel(context.DeadlineExceeded)
		}
		cancel(nil)
	})
	defer stop()

	err = k.loadAndOperate(detachedCtx, auth, op, result)
	if detachedCtx.Err() == nil {
		outcome = k.queueOutcome(detachedCtx, err)
	}
	return err
}

// queueOutcome returns the outcome to report to the device's queue for an operation that returned err.
// The operation's duration is a measurement of the device's speed ([balance.Succeeded]), only a lower
// bound ([balance.Cancelled]), or meaningless ([balance.Failed]).
func (k *Keys) queueOutcome(ctx context.Context, err error) balance.Outcome {
	switch {
	case k.device.IsGenerating():
		return balance.Failed // the generation of a key may have delayed the operation
	case err == nil:
		return balance.Succeeded
	case ctx.Err() != nil:
		return balance.Cancelled
	}
	return balance.Failed
}

// loadAndOperate performs op in this node's device without queueing, and sets result.Output. It loads
// the key into a slot of the device if necessary, and retries once if the loaded key turns out to be gone.
func (k *Keys) loadAndOperate(ctx context.Context, auth *authorisedOp, op *Operation,
	result *OperationResult) (err error) {
	dev := k.device
	if op.Verb == fsm.Random {
		result.Output, err = k.randomFromLocalDevice(ctx, len(op.Input))
		return err
	}

	for attempt := 0; ; attempt++ {
		loaded, err := dev.Slots().AcquireKey(ctx, auth.key, auth.version, true /* mayEvict */)
		if err != nil {
			return err
		}
		if op.Verb == fsm.Encrypt {
			k.encryptions.sample(auth.version.Ref())
		}
		result.Output, err = dev.PerformOperation(ctx, loaded, device.Operation{
			Verb:           op.Verb,
			Version:        auth.version,
			Input:          op.Input,
			AdditionalData: op.Additional,
			Hash:           op.Hash,
			Scheme:         op.Scheme,
		})
		invalidated := loaded.IsInvalidated() // the node has learnt meanwhile that the loaded key may be gone
		dev.Slots().ReleaseKey(loaded)
		if err == nil {
			if op.Verb == fsm.Sign {
				result.Output = signature.Normalise(auth.key.Type, result.Output)
			}
			return nil
		}

		if invalidated && attempt == 0 {
			// For example, the device was erased during the operation. AcquireKey loads the key again,
			// or reports what has happened to the device.
			continue
		}
		if (errors.Is(err, hsm.ErrNoKey) || errors.Is(err, device.ErrWrongKey)) && attempt == 0 {
			// Another program may have emptied the key's slot, or put a different key there.
			dev.Slots().InvalidateKey(loaded)
			continue
		}
		if canRetryOnOtherDevice(ctx, err) && !isDeviceLimitation(err) {
			dev.RequestProbe() // the device itself may be faulty
		}
		return err
	}
}

// randomFromLocalDevice reads count random bytes from this node's device. It fails if the device
// returns a different number.
func (k *Keys) randomFromLocalDevice(ctx context.Context, count int) ([]byte, error) {
	dev := k.device
	out, err := dev.Random(ctx, count)
	if err == nil && len(out) != count {
		secret.Wipe(out)
		return nil, fmt.Errorf("node: device %s returned %d random bytes instead of %d, and may be faulty",
			dev.Serial(), len(out), count)
	}
	return out, err
}

// canRetryOnOtherDevice reports whether another device might succeed where one has failed with err.
// That is not so if ctx is done, if the state is stale or refuses the operation, or if the input is
// invalid. However, an input that is too large for one kind of device may suit another.
func canRetryOnOtherDevice(ctx context.Context, err error) bool {
	var stateErr *fsm.Error
	if ctx.Err() != nil || errors.As(err, &stateErr) {
		return false
	}
	// inputErrors has the errors by which a device rejects an input, by name.
	for name, inputErr := range inputErrors {
		if name != inputErrorTooLarge && errors.Is(err, inputErr) {
			return false
		}
	}
	return !errors.Is(err, local.ErrStale) && !errors.Is(err, local.ErrForbidden)
}
