//go:build pkcs11

package pkcs11

import (
	"testing"

	"golang.org/x/sync/semaphore"
)

// Close finalises the module only if no call is running, so a call that has returned must not count
// as running. Otherwise its sessions stay open, and openCryptoki refuses the next initialisation.
func TestCallHasEndedWhenItReturns(t *testing.T) {
	d := &Device{gate: semaphore.NewWeighted(maxCalls)}
	for range 50_000 {
		if !d.gate.TryAcquire(maxCalls) {
			t.Fatal("a call that has returned still keeps others out")
		}
		if err := d.runAndRelease(t.Context(), func() error { return nil }); err != nil {
			t.Fatal(err)
		}
	}
}
