//go:build faults

package soft

import (
	"io"
	"path/filepath"
	"sync"

	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// tearable lets a test interrupt the device's writes: see ConsumeFault in internal/system/atomicfile.
func tearable(d *disk) media {
	size, err := d.size()
	if err != nil {
		size = 0 // there is no file yet
	}
	return &tornDisk{disk: d, synced: size}
}

// tornDisk is a disk that knows how much of its file is durable. Writes always go to the
// end of the file.
type tornDisk struct {
	*disk

	mu     sync.Mutex
	synced int64
	lost   *atomicfile.WriteFault // set: lose a part of what is not durable at the next sync, then die
	broken bool                   // set: fail the next sync
}

func (d *tornDisk) order() *atomicfile.WriteFault {
	return atomicfile.ConsumeFault(filepath.Base(d.path))
}

func (d *tornDisk) WriteAt(p []byte, offset int64) (int, error) {
	order := d.order()
	if order == nil {
		return d.disk.WriteAt(p, offset)
	}
	d.mu.Lock()
	d.synced = min(d.synced, offset)
	d.mu.Unlock()
	switch {
	case order.Mode == "lost":
		d.mu.Lock()
		d.lost = order
		d.mu.Unlock()
		return d.disk.WriteAt(p, offset)
	case order.Mode == "fail" && order.Random.IntN(2) == 0:
		d.mu.Lock()
		d.broken = true
		d.mu.Unlock()
		return d.disk.WriteAt(p, offset)
	}
	n, _ := d.disk.WriteAt(p[:order.Random.IntN(len(p)+1)], offset)
	if order.Mode == "cut" {
		atomicfile.KillProcess()
	}
	return n, atomicfile.ErrInjectedFault
}

func (d *tornDisk) sync() error {
	size, err := d.disk.size()
	if err != nil {
		return err
	}
	d.mu.Lock()
	lost, broken, synced := d.lost, d.broken, d.synced
	d.broken = false
	d.mu.Unlock()
	if lost != nil {
		d.disk.truncate(min(size, synced+lost.Random.Int64N(size-min(synced, size)+1)))
		atomicfile.KillProcess()
	}
	if broken {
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

func (d *tornDisk) replace(write func(w io.Writer) error) error {
	if order := d.order(); order != nil {
		switch {
		case order.Mode == "fail":
			return atomicfile.ErrInjectedFault
		case order.Random.IntN(2) == 0:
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
