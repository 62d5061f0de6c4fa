package device

import (
	"context"
	"crypto"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// A meteredDevice wraps an [hsm.Device] and records the duration and outcome of its operations for
// the node's metrics. Methods that it does not override, such as Info, are passed through
// unrecorded.
//
// The wrapper hides the optional interfaces of the underlying device, such as [hsm.Searcher]. Its
// unexported methods give metered access to some of them.
type meteredDevice struct {
	hsm.Device

	// observe is called for each recorded operation, with the name under which it appears in the metrics.
	observe func(operation string, failed bool, elapsed time.Duration)
}

// meterCall runs call and records it under the name operation.
//
// A cancelled call is not recorded, because it reveals nothing about the device. For example, another
// node may simply have responded first. If the cause of the cancellation is a timeout, however, the
// call is recorded as a failure.
func meterCall[T any](ctx context.Context, m meteredDevice, operation string, call func() (T, error)) (T, error) {
	started := time.Now()
	result, err := call()
	if !errors.Is(err, context.Canceled) || errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
		m.observe(operation, err != nil, time.Since(started))
	}
	return result, err
}

// meterCallNoResult is like meterCall for a call that returns only an error.
func meterCallNoResult(ctx context.Context, m meteredDevice, operation string, call func() error) error {
	_, err := meterCall(ctx, m, operation, func() (struct{}, error) { return struct{}{}, call() })
	return err
}

// The exported methods below implement [hsm.Device] by calling the underlying device.

func (m meteredDevice) Initialise(ctx context.Context, options hsm.InitOptions) error {
	return meterCallNoResult(ctx, m, "initialise", func() error { return m.Device.Initialise(ctx, options) })
}

func (m meteredDevice) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	return meterCall(ctx, m, "import share", func() (hsm.DKEKStatus, error) { return m.Device.ImportShare(ctx, share) })
}

func (m meteredDevice) Generate(
	ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes,
) (hsm.Object, error) {
	return meterCall(ctx, m, "generate", func() (hsm.Object, error) {
		return m.Device.Generate(ctx, slot, keyType, attributes)
	})
}

func (m meteredDevice) List(ctx context.Context) ([]hsm.Object, error) {
	return meterCall(ctx, m, "list", func() ([]hsm.Object, error) { return m.Device.List(ctx) })
}

// search returns the objects that query finds in the device. If the device does not support
// searching, it falls back to listing all objects, so the caller must be prepared for more than it
// asked for.
func (m meteredDevice) search(
	ctx context.Context, query func(hsm.Searcher) ([]hsm.Object, error),
) ([]hsm.Object, error) {
	return meterCall(ctx, m, "list", func() ([]hsm.Object, error) {
		if device, ok := m.Device.(hsm.Searcher); ok {
			if objects, err := query(device); !errors.Is(err, hsm.ErrUnsupported) {
				return objects, err
			}
		}
		return m.Device.List(ctx)
	})
}

func (m meteredDevice) Delete(ctx context.Context, slot hsm.Slot) error {
	return meterCallNoResult(ctx, m, "delete", func() error { return m.Device.Delete(ctx, slot) })
}

func (m meteredDevice) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	return meterCall(ctx, m, "wrap", func() ([]byte, error) { return m.Device.Wrap(ctx, slot, kind) })
}

func (m meteredDevice) Unwrap(
	ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes,
) (hsm.Object, error) {
	return meterCall(ctx, m, "unwrap", func() (hsm.Object, error) {
		return m.Device.Unwrap(ctx, slot, blob, attributes)
	})
}

// publicKeyOfBlob returns the public key of a wrapped key pair, without loading the key into a
// slot. The software device can do that. For a device that cannot, it returns [hsm.ErrUnsupported].
func (m meteredDevice) publicKeyOfBlob(
	ctx context.Context, blob []byte, keyType hsm.KeyType,
) (crypto.PublicKey, error) {
	device, ok := m.Device.(interface {
		PublicOf(ctx context.Context, blob []byte, keyType hsm.KeyType) (crypto.PublicKey, error)
	})
	if !ok {
		return nil, hsm.ErrUnsupported
	}
	return meterCall(ctx, m, "unwrap", func() (crypto.PublicKey, error) { return device.PublicOf(ctx, blob, keyType) })
}

// wrapPlain wraps a plaintext key under the device's DKEK, in the blob format kind. It returns
// [hsm.ErrUnsupported] if the device is not a [keyblob.PlainWrapper].
func (m meteredDevice) wrapPlain(ctx context.Context, key keyblob.PrivateKey, kind string) ([]byte, error) {
	device, ok := m.Device.(keyblob.PlainWrapper)
	if !ok {
		return nil, hsm.ErrUnsupported
	}
	return meterCall(ctx, m, "wrap", func() ([]byte, error) { return device.WrapPlain(ctx, key, kind) })
}

func (m meteredDevice) Sync(ctx context.Context) error {
	return meterCallNoResult(ctx, m, "sync", func() error { return m.Device.Sync(ctx) })
}

func (m meteredDevice) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	return meterCall(ctx, m, "sign", func() ([]byte, error) { return m.Device.Sign(ctx, slot, input, options) })
}

func (m meteredDevice) Decrypt(
	ctx context.Context, slot hsm.Slot, ciphertext []byte, options hsm.DecryptOptions,
) ([]byte, error) {
	return meterCall(ctx, m, "decrypt", func() ([]byte, error) {
		return m.Device.Decrypt(ctx, slot, ciphertext, options)
	})
}

func (m meteredDevice) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	return meterCall(ctx, m, "ecdh", func() (*hsm.Secret, error) { return m.Device.ECDH(ctx, slot, peer) })
}

func (m meteredDevice) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	return meterCall(ctx, m, "seal", func() ([]byte, error) { return m.Device.Seal(ctx, slot, plaintext, additional) })
}

func (m meteredDevice) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	return meterCall(ctx, m, "open", func() ([]byte, error) { return m.Device.Open(ctx, slot, sealed, additional) })
}

func (m meteredDevice) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	return meterCall(ctx, m, "cmac", func() ([]byte, error) { return m.Device.CMAC(ctx, slot, message) })
}

func (m meteredDevice) Random(ctx context.Context, n int) ([]byte, error) {
	return meterCall(ctx, m, "random", func() ([]byte, error) { return m.Device.Random(ctx, n) })
}

func (m meteredDevice) Login(ctx context.Context, pin *hsm.Secret) error {
	return meterCallNoResult(ctx, m, "login", func() error { return m.Device.Login(ctx, pin) })
}
