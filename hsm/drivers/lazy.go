//go:build pkcs11

package drivers

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
)

// openRetryInterval is the shortest time between a failed attempt to open a device and the next attempt. An attempt
// whose context was cancelled or expired does not count.
const openRetryInterval = time.Second

// lazyDevice stands in for hardware that could not be opened yet. Operations retry the open until it
// succeeds, and are then forwarded to the device. A card's capabilities are known in advance from its
// enrolment record, whereas a PKCS#11 token reports its capabilities when it is opened.
type lazyDevice struct {
	name         string                                  // kind and serial
	capabilities atomic.Pointer[func() hsm.Capabilities] // a function, because a token's key types change at login
	pinRules     atomic.Pointer[hsm.PINRules]            // nil while the rules are unknown
	open         func(context.Context) (hsm.Device, error)

	// lock guards the fields below and is held during an attempt to open the device. It is a
	// channel so that waiting for it can be cancelled.
	lock        chan struct{}
	device      hsm.Device // nil until the device is opened, and after Close
	lastErr     error      // the error of the last attempt
	lastAttempt time.Time
	closed      bool
}

func newLazyDevice(h hardware, open func(context.Context) (hsm.Device, error)) *lazyDevice {
	l := &lazyDevice{name: h.name, open: open, lock: make(chan struct{}, 1)}
	capabilities := func() hsm.Capabilities { return h.capabilities }
	l.capabilities.Store(&capabilities)
	if h.pinRules != nil {
		l.pinRules.Store(&h.pinRules)
	}
	return l
}

var (
	_ hsm.Device       = (*lazyDevice)(nil)
	_ hsm.SOPINChanger = (*lazyDevice)(nil)
	_ hsm.Peeker       = (*lazyDevice)(nil)
	_ hsm.PINRules     = (*lazyDevice)(nil)
	_ hsm.Trier        = (*lazyDevice)(nil)
)

// ensureOpen returns the device, opening it if necessary. If the device is unavailable, the error
// wraps hsm.ErrGone and the cause, and the operation op has not been attempted.
func (l *lazyDevice) ensureOpen(ctx context.Context, op string) (hsm.Device, error) {
	select {
	case l.lock <- struct{}{}:
		defer func() { <-l.lock }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	switch {
	case l.device != nil:
		return l.device, nil
	case l.closed:
		return nil, &hsm.Error{Op: op, Device: l.name, Err: hsm.ErrGone}
	}

	// Within openRetryInterval of a failed attempt, report that failure again instead of retrying.
	if l.lastErr == nil || time.Since(l.lastAttempt) >= openRetryInterval {
		device, err := l.open(ctx)
		switch {
		case err == nil:
			capabilities := device.Capabilities
			l.capabilities.Store(&capabilities)
			if pins, ok := device.(hsm.PINRules); ok {
				l.pinRules.Store(&pins)
			}
			l.device, l.lastErr = device, nil
			return device, nil
		case ctx.Err() != nil:
			return nil, ctx.Err()
		}
		l.lastErr, l.lastAttempt = err, time.Now()
	}

	cause := l.lastErr
	if !errors.Is(cause, hsm.ErrGone) {
		cause = fmt.Errorf("%w: %w", hsm.ErrGone, cause)
	}
	return nil, &hsm.Error{Op: op, Device: l.name, Err: cause}
}

// call opens the device if necessary and passes it to do. op names the operation in errors.
func call[T any](ctx context.Context, l *lazyDevice, op string, do func(hsm.Device) (T, error)) (T, error) {
	device, err := l.ensureOpen(ctx, op)
	if err != nil {
		var none T
		return none, err
	}
	return do(device)
}

// run is like call, for operations that return only an error.
func (l *lazyDevice) run(ctx context.Context, op string, do func(hsm.Device) error) error {
	_, err := call(ctx, l, op, func(d hsm.Device) (struct{}, error) { return struct{}{}, do(d) })
	return err
}

func (l *lazyDevice) Capabilities() hsm.Capabilities { return (*l.capabilities.Load())() }

// CheckPIN applies the device's rules. Until they are known, it accepts every PIN.
func (l *lazyDevice) CheckPIN(pin *hsm.Secret) error {
	if pins := l.pinRules.Load(); pins != nil {
		return (*pins).CheckPIN(pin)
	}
	return nil
}

// CheckSOPIN is like CheckPIN, for the SO-PIN.
func (l *lazyDevice) CheckSOPIN(soPIN *hsm.Secret) error {
	if pins := l.pinRules.Load(); pins != nil {
		return (*pins).CheckSOPIN(soPIN)
	}
	return nil
}

func (l *lazyDevice) Info(ctx context.Context) (hsm.Info, error) {
	return call(ctx, l, "info", func(d hsm.Device) (hsm.Info, error) { return d.Info(ctx) })
}

func (l *lazyDevice) Initialise(ctx context.Context, options hsm.InitOptions) error {
	return l.run(ctx, "initialise", func(d hsm.Device) error { return d.Initialise(ctx, options) })
}

func (l *lazyDevice) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	return call(ctx, l, "import share", func(d hsm.Device) (hsm.DKEKStatus, error) { return d.ImportShare(ctx, share) })
}

func (l *lazyDevice) DKEK(ctx context.Context) (hsm.DKEKStatus, error) {
	return call(ctx, l, "DKEK status", func(d hsm.Device) (hsm.DKEKStatus, error) { return d.DKEK(ctx) })
}

func (l *lazyDevice) Generate(
	ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes,
) (hsm.Object, error) {
	return call(ctx, l, "generate",
		func(d hsm.Device) (hsm.Object, error) { return d.Generate(ctx, slot, keyType, attributes) })
}

func (l *lazyDevice) List(ctx context.Context) ([]hsm.Object, error) {
	return call(ctx, l, "list", func(d hsm.Device) ([]hsm.Object, error) { return d.List(ctx) })
}

func (l *lazyDevice) Delete(ctx context.Context, slot hsm.Slot) error {
	return l.run(ctx, "delete", func(d hsm.Device) error { return d.Delete(ctx, slot) })
}

func (l *lazyDevice) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	return call(ctx, l, "wrap", func(d hsm.Device) ([]byte, error) { return d.Wrap(ctx, slot, kind) })
}

func (l *lazyDevice) Unwrap(
	ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes,
) (hsm.Object, error) {
	return call(ctx, l, "unwrap",
		func(d hsm.Device) (hsm.Object, error) { return d.Unwrap(ctx, slot, blob, attributes) })
}

func (l *lazyDevice) Sync(ctx context.Context) error {
	return l.run(ctx, "sync", func(d hsm.Device) error { return d.Sync(ctx) })
}

func (l *lazyDevice) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	return call(ctx, l, "sign", func(d hsm.Device) ([]byte, error) { return d.Sign(ctx, slot, input, options) })
}

func (l *lazyDevice) Decrypt(
	ctx context.Context, slot hsm.Slot, ciphertext []byte, options hsm.DecryptOptions,
) ([]byte, error) {
	return call(ctx, l, "decrypt",
		func(d hsm.Device) ([]byte, error) { return d.Decrypt(ctx, slot, ciphertext, options) })
}

func (l *lazyDevice) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	return call(ctx, l, "ECDH", func(d hsm.Device) (*hsm.Secret, error) { return d.ECDH(ctx, slot, peer) })
}

func (l *lazyDevice) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	return call(ctx, l, "seal", func(d hsm.Device) ([]byte, error) { return d.Seal(ctx, slot, plaintext, additional) })
}

func (l *lazyDevice) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	return call(ctx, l, "open", func(d hsm.Device) ([]byte, error) { return d.Open(ctx, slot, sealed, additional) })
}

func (l *lazyDevice) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	return call(ctx, l, "CMAC", func(d hsm.Device) ([]byte, error) { return d.CMAC(ctx, slot, message) })
}

func (l *lazyDevice) Random(ctx context.Context, n int) ([]byte, error) {
	return call(ctx, l, "random", func(d hsm.Device) ([]byte, error) { return d.Random(ctx, n) })
}

func (l *lazyDevice) Login(ctx context.Context, pin *hsm.Secret) error {
	return l.run(ctx, "login", func(d hsm.Device) error { return d.Login(ctx, pin) })
}

func (l *lazyDevice) Tries(ctx context.Context) (hsm.PINTries, error) {
	return call(ctx, l, "tries", func(d hsm.Device) (hsm.PINTries, error) { return d.Tries(ctx) })
}

func (l *lazyDevice) ChangePIN(ctx context.Context, old, new *hsm.Secret) error {
	return l.run(ctx, "change PIN", func(d hsm.Device) error { return d.ChangePIN(ctx, old, new) })
}

func (l *lazyDevice) UnblockPIN(ctx context.Context, soPIN, new *hsm.Secret) error {
	return l.run(ctx, "unblock PIN", func(d hsm.Device) error { return d.UnblockPIN(ctx, soPIN, new) })
}

// ChangeSOPIN returns hsm.ErrUnsupported if the device does not implement hsm.SOPINChanger.
func (l *lazyDevice) ChangeSOPIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change SO-PIN"
	return l.run(ctx, op, func(d hsm.Device) error {
		if changer, ok := d.(hsm.SOPINChanger); ok {
			return changer.ChangeSOPIN(ctx, old, new)
		}
		return &hsm.Error{Op: op, Device: l.name, Err: hsm.ErrUnsupported}
	})
}

// Peek returns hsm.ErrUnsupported if the device does not implement hsm.Peeker.
func (l *lazyDevice) Peek(ctx context.Context) ([]hsm.Object, error) {
	const op = "peek"
	return call(ctx, l, op, func(d hsm.Device) ([]hsm.Object, error) {
		if peeker, ok := d.(hsm.Peeker); ok {
			return peeker.Peek(ctx)
		}
		return nil, &hsm.Error{Op: op, Device: l.name, Err: hsm.ErrUnsupported}
	})
}

// Attestations returns no attestations if the device does not implement hsm.Attester.
func (l *lazyDevice) Attestations(ctx context.Context) (map[string][]byte, error) {
	return call(ctx, l, "read attestations", func(d hsm.Device) (map[string][]byte, error) {
		if attester, ok := d.(hsm.Attester); ok {
			return attester.Attestations(ctx)
		}
		return nil, nil
	})
}

func (l *lazyDevice) InspectKey(ctx context.Context, slot hsm.Slot) (hsm.KeyDetails, error) {
	return call(ctx, l, "inspect", func(d hsm.Device) (hsm.KeyDetails, error) { return hsm.InspectKey(ctx, d, slot) })
}

// TryDKEK succeeds without a test if the device does not implement hsm.Trier.
func (l *lazyDevice) TryDKEK(ctx context.Context) error {
	return l.run(ctx, "try", func(d hsm.Device) error {
		if trier, ok := d.(hsm.Trier); ok {
			return trier.TryDKEK(ctx)
		}
		return nil
	})
}

// Close closes the device, and later calls do not open it again. Close waits for a running
// attempt to open it.
func (l *lazyDevice) Close() error {
	l.lock <- struct{}{}
	defer func() { <-l.lock }()
	l.closed = true
	if l.device == nil {
		return nil
	}
	device := l.device
	l.device = nil
	return device.Close()
}
