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
//
// A fault affects one write. Its mode is one of:
//
//   - "cut": part of the data is written, and the process is killed.
//   - "fail": either the write is partial and fails, or the next sync fails, with equal probability.
//   - "lost": the write succeeds, but the next sync simulates a power cut.
type faultyDisk struct {
	*disk

	mu           sync.Mutex
	synced       int64                  // offset up to which the file is durable
	powerCut     *atomicfile.WriteFault // if set, the next sync drops some unsynced data and kills the process
	failNextSync bool
}

func (d *faultyDisk) consumeFault() *atomicfile.WriteFault {
	return atomicfile.ConsumeFault(filepath.Base(d.path))
}

func (d *faultyDisk) WriteAt(p []byte, offset int64) (int, error) {
	fault := d.consumeFault()
	if fault == nil {
		return d.disk.WriteAt(p, offset)
	}
	d.mu.Lock()
	d.synced = min(d.synced, offset) // the file may have been truncated since synced was set
	d.mu.Unlock()
	switch {
	case fault.Mode == "lost":
		d.mu.Lock()
		d.powerCut = fault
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
	powerCut, fail, synced := d.powerCut, d.failNextSync, d.synced
	d.failNextSync = false
	d.mu.Unlock()
	if powerCut != nil {
		// Only a random prefix of the unsynced data survives.
		unsynced := size - min(synced, size)
		d.disk.truncate(min(size, synced+powerCut.Random.Int64N(unsynced+1)))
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
	if fault := d.consumeFault(); fault != nil {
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
