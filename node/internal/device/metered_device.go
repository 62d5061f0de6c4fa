package device

import (
	"context"
	"crypto"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// counted is a device that reports every operation on keys, for the metrics.
type counted struct {
	hsm.Device
	observe func(operation string, failed bool, took time.Duration)
}

// count does one operation and reports it, unless its caller cancelled it: that says nothing about the
// device. An operation whose time is over has failed.
func count[T any](ctx context.Context, c counted, operation string, do func() (T, error)) (T, error) {
	started := time.Now()
	result, err := do()
	if !errors.Is(err, context.Canceled) || errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
		c.observe(operation, err != nil, time.Since(started))
	}
	return result, err
}

func counting(ctx context.Context, c counted, operation string, do func() error) error {
	_, err := count(ctx, c, operation, func() (struct{}, error) { return struct{}{}, do() })
	return err
}

func (c counted) Initialise(ctx context.Context, options hsm.InitOptions) error {
	return counting(ctx, c, "initialise", func() error { return c.Device.Initialise(ctx, options) })
}

func (c counted) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	return count(ctx, c, "import share", func() (hsm.DKEKStatus, error) { return c.Device.ImportShare(ctx, share) })
}

func (c counted) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attributes hsm.Attributes) (hsm.Object, error) {
	return count(ctx, c, "generate", func() (hsm.Object, error) { return c.Device.Generate(ctx, slot, keyType, attributes) })
}

func (c counted) List(ctx context.Context) ([]hsm.Object, error) {
	return count(ctx, c, "list", func() ([]hsm.Object, error) { return c.Device.List(ctx) })
}

// search lists a part of the device if that is an [hsm.Searcher], and otherwise all of it.
func (c counted) search(ctx context.Context, do func(hsm.Searcher) ([]hsm.Object, error)) ([]hsm.Object, error) {
	return count(ctx, c, "list", func() ([]hsm.Object, error) {
		if device, ok := c.Device.(hsm.Searcher); ok {
			if objects, err := do(device); !errors.Is(err, hsm.ErrUnsupported) {
				return objects, err
			}
		}
		return c.Device.List(ctx)
	})
}

func (c counted) Delete(ctx context.Context, slot hsm.Slot) error {
	return counting(ctx, c, "delete", func() error { return c.Device.Delete(ctx, slot) })
}

func (c counted) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	return count(ctx, c, "wrap", func() ([]byte, error) { return c.Device.Wrap(ctx, slot, kind) })
}

func (c counted) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes) (hsm.Object, error) {
	return count(ctx, c, "unwrap", func() (hsm.Object, error) { return c.Device.Unwrap(ctx, slot, blob, attributes) })
}

// publicOf returns the public key of the key pair in a blob, if the device can tell it without
// keeping the key: see [soft.Device.PublicOf].
func (c counted) publicOf(ctx context.Context, blob []byte, keyType hsm.KeyType) (crypto.PublicKey, error) {
	device, ok := c.Device.(interface {
		PublicOf(ctx context.Context, blob []byte, keyType hsm.KeyType) (crypto.PublicKey, error)
	})
	if !ok {
		return nil, hsm.ErrUnsupported
	}
	return count(ctx, c, "unwrap", func() (crypto.PublicKey, error) { return device.PublicOf(ctx, blob, keyType) })
}

func (c counted) wrapPlain(ctx context.Context, key keyblob.PrivateKey, kind string) ([]byte, error) {
	device, ok := c.Device.(keyblob.PlainWrapper)
	if !ok {
		return nil, hsm.ErrUnsupported
	}
	return count(ctx, c, "wrap", func() ([]byte, error) { return device.WrapPlain(ctx, key, kind) })
}

func (c counted) Sync(ctx context.Context) error {
	return counting(ctx, c, "sync", func() error { return c.Device.Sync(ctx) })
}

func (c counted) Sign(ctx context.Context, slot hsm.Slot, input []byte, options hsm.SignOptions) ([]byte, error) {
	return count(ctx, c, "sign", func() ([]byte, error) { return c.Device.Sign(ctx, slot, input, options) })
}

func (c counted) Decrypt(ctx context.Context, slot hsm.Slot, ciphertext []byte, options hsm.DecryptOptions) ([]byte, error) {
	return count(ctx, c, "decrypt", func() ([]byte, error) { return c.Device.Decrypt(ctx, slot, ciphertext, options) })
}

func (c counted) ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error) {
	return count(ctx, c, "ecdh", func() (*hsm.Secret, error) { return c.Device.ECDH(ctx, slot, peer) })
}

func (c counted) Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error) {
	return count(ctx, c, "seal", func() ([]byte, error) { return c.Device.Seal(ctx, slot, plaintext, additional) })
}

func (c counted) Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error) {
	return count(ctx, c, "open", func() ([]byte, error) { return c.Device.Open(ctx, slot, sealed, additional) })
}

func (c counted) CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error) {
	return count(ctx, c, "cmac", func() ([]byte, error) { return c.Device.CMAC(ctx, slot, message) })
}

func (c counted) Random(ctx context.Context, n int) ([]byte, error) {
	return count(ctx, c, "random", func() ([]byte, error) { return c.Device.Random(ctx, n) })
}

func (c counted) Login(ctx context.Context, pin *hsm.Secret) error {
	return counting(ctx, c, "login", func() error { return c.Device.Login(ctx, pin) })
}
