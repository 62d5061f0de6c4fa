//go:build faults

package soft

import (
	"io"
	"path/filepath"
	"sync"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// withFaults wraps d so that tests can inject write failures and crashes. See [atomicfile.ConsumeFault].
func withFaults(d *disk) media {
	size, err := d.size()
	if err != nil {
		size = 0 // there is no file yet
	}
	return &faultyDisk{disk: d, synced: size}
}

// faultyDisk is a disk that injects faults. To simulate a power cut, it tracks how much of the file is
// durable. One offset is enough for that, because the log only appends.
type faultyDisk struct {
	*disk

	mu           sync.Mutex
	synced       int64                  // offset up to which the file is durable
	lost         *atomicfile.WriteFault // if set, the next sync drops some unsynced data and kills the process
	failNextSync bool
}

func (d *faultyDisk) nextFault() *atomicfile.WriteFault {
	return atomicfile.ConsumeFault(filepath.Base(d.path))
}

func (d *faultyDisk) WriteAt(p []byte, offset int64) (int, error) {
	fault := d.nextFault()
	if fault == nil {
		return d.disk.WriteAt(p, offset)
	}
	d.mu.Lock()
	d.synced = min(d.synced, offset)
	d.mu.Unlock()
	switch {
	case fault.Mode == "lost":
		d.mu.Lock()
		d.lost = fault
		d.mu.Unlock()
		return d.disk.WriteAt(p, offset)
	case fault.Mode == "fail" && fault.Random.IntN(2) == 0:
		d.mu.Lock()
		d.failNextSync = true
		d.mu.Unlock()
		return d.disk.WriteAt(p, offset)
	}

	// Write a random prefix of p, and then crash or fail.
	n, _ := d.disk.WriteAt(p[:fault.Random.IntN(len(p)+1)], offset)
	if fault.Mode == "cut" {
		atomicfile.KillProcess()
	}
	return n, atomicfile.ErrInjectedFault
}

func (d *faultyDisk) sync() error {
	size, err := d.disk.size()
	if err != nil {
		return err
	}
	d.mu.Lock()
	lost, fail, synced := d.lost, d.failNextSync, d.synced
	d.failNextSync = false
	d.mu.Unlock()
	if lost != nil {
		// Simulate a power cut that only a random prefix of the unsynced data survives.
		d.disk.truncate(min(size, synced+lost.Random.Int64N(size-min(synced, size)+1)))
		atomicfile.KillProcess()
	}
	if fail {
		return atomicfile.ErrInjectedFault
	}
	if err := d.disk.sync(); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.synced = max(d.synced, size)
	return nil
}

func (d *faultyDisk) replace(write func(w io.Writer) error) error {
	if fault := d.nextFault(); fault != nil {
		// Either fail, or crash just before or just after the replacement.
		switch {
		case fault.Mode == "fail":
			return atomicfile.ErrInjectedFault
		case fault.Random.IntN(2) == 0:
			atomicfile.KillProcess()
		}
		d.disk.replace(write)
		atomicfile.KillProcess()
	}
	if err := d.disk.replace(write); err != nil {
		return err
	}
	size, err := d.disk.size()
	if err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.synced = size // replace syncs before it renames
	return nil
}
