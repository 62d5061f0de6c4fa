package soft

import (
	"crypto"
	"io"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// A stallingDisk calls during in the middle of each write, and after each replacement of its content.
type stallingDisk struct {
	memory
	during func()
}

func (d *stallingDisk) WriteAt(p []byte, offset int64) (int, error) {
	d.during()
	return d.memory.WriteAt(p, offset)
}

func (d *stallingDisk) replace(write func(io.Writer) error) error {
	defer d.during()
	return d.memory.replace(write)
}

func TestKeysSignWhileTheDiskStalls(t *testing.T) {
	disk := &stallingDisk{during: func() {}}
	d := onDisk(t, disk)
	generate256(t, d, 1, 2)
	sign := func(slot hsm.Slot) {
		if _, err := d.Sign(t.Context(), slot, make([]byte, 32), hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256}); err != nil {
			t.Error(err)
		}
	}

	var uncached sync.WaitGroup
	stalls := 0
	disk.during = func() {
		stalls++
		if !d.mu.TryRLock() {
			t.Error("a write to the disk blocks the use of keys")
			return
		}
		d.cache.keys.Delete(d.entries.Get(2).id)
		d.mu.RUnlock()
		uncached.Go(func() { sign(2) }) // must not read the new file at an old location
		for range 20 {
			sign(1)
		}
	}
	generate256(t, d, 3)
	ok(t, d.Delete(t.Context(), 3))
	uncached.Wait()
	ok(t, d.ChangeDKEK(t.Context(), secret.Random(hsm.ShareSize)))
	uncached.Wait()
	disk.during = func() {}
	if stalls != 3 {
		t.Errorf("%d stalls, want 3", stalls)
	}
}
