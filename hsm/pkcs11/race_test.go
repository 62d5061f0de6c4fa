//go:build pkcs11 && linux

package pkcs11_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// Eight clients make, use, copy and delete keys while the module loses its sessions, forgets
// its state and crashes. Every signature verifies, every error says whether the outcome is
// known, and nobody has to log in again.
func TestEightClients(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	lasts := 5 * time.Second
	if testing.Short() {
		lasts = 2 * time.Second
	}
	ctx, cancel := context.WithTimeout(t.Context(), lasts)
	defer cancel()
	hangs := time.Now().Add(5 * time.Minute)
	var group sync.WaitGroup
	var signed, failed atomic.Int64
	for client := range 8 {
		group.Go(func() {
			slot := hsm.Slot(10 + 2*client)
			for ctx.Err() == nil || signed.Load() == 0 && time.Now().Before(hangs) { // a busy machine may need longer for one key
				if err := live(t.Context(), t, device, slot); err != nil {
					known(t, "a key's life", err)
					failed.Add(1)
				} else {
					signed.Add(1)
				}
				// After a failure, it is unknown which keys exist.
				for _, s := range []hsm.Slot{slot, slot + 1} {
					_ = device.Delete(t.Context(), s)
				}
			}
		})
	}
	for _, what := range []string{"sessions", "return 32", "crash", "return b3", "return 190"} {
		module.at(t, "C_SignInit", what)
		select {
		case <-ctx.Done():
		case <-time.After(lasts / 8): // lets other processes run
		}
	}
	group.Wait()
	module.over()
	t.Logf("%d keys went through all steps, %d failed", signed.Load(), failed.Load())
	if signed.Load() == 0 {
		t.Error("no key went through all steps")
	}
	must(t, sign(t.Context(), device))
	objects, err := device.List(t.Context())
	must(t, err)
	for _, o := range objects[1:] {
		must(t, device.Delete(t.Context(), o.Slot))
	}
}

// live makes a key, copies it to the next slot, signs there, and deletes both.
func live(ctx context.Context, t *testing.T, device hsm.Device, slot hsm.Slot) error {
	made, err := device.Generate(ctx, slot, hsm.ECDSAP256, hsm.Attributes{Label: "one of many"})
	if err != nil {
		return err
	}
	blob, err := device.Wrap(ctx, slot, "")
	if err != nil {
		return err
	}
	if _, err := device.Unwrap(ctx, slot+1, blob, hsm.Attributes{Type: made.Type}); err != nil {
		return err
	}
	signature, err := device.Sign(ctx, slot+1, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	if err != nil {
		return err
	}
	if !ecdsa.VerifyASN1(made.Public.(*ecdsa.PublicKey), digest, signature) {
		t.Error("a signature of another key")
	}
	for _, s := range []hsm.Slot{slot, slot + 1} {
		if err := device.Delete(ctx, s); err != nil {
			return fmt.Errorf("delete: %w", err)
		}
	}
	return nil
}
