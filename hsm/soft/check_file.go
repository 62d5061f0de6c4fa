package soft

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/uncached"
)

// CheckFile returns an error if the device's file was deleted, replaced or truncated, or cannot be opened. An open
// device may continue to work in that case, but would not have its keys after the next [Open]. CheckFile reads only
// the file's header and changes nothing. It returns nil for a device in memory.
func (d *Device) CheckFile() error {
	if d.disk == nil {
		return nil
	}
	d.log.mu.Lock() // excludes appends and rewrites
	defer d.log.mu.Unlock()
	path := d.disk.path
	inUse, err := d.disk.currentFile().Stat()
	if err != nil {
		return err
	}
	onDisk, err := os.Stat(path)
	switch {
	case os.IsNotExist(err):
		return fmt.Errorf("%s is missing", path)
	case err != nil:
		return err
	case !os.SameFile(inUse, onDisk):
		return fmt.Errorf("%s was replaced, and the device still writes to the previous file", path)
	case onDisk.Size() < d.log.end || d.disk.hasGap.Load():
		return fmt.Errorf("%s was truncated", path)
	}
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	var header [headerSize]byte
	if _, err := io.ReadFull(file, header[:]); err != nil {
		return err
	}
	if header != d.log.header {
		return fmt.Errorf("%s was overwritten", path)
	}
	return nil
}

// ScrubFile reads every record of the device's file from the disk, and returns the damage that would make the next
// [Open] fail or lose a key. Other calls proceed meanwhile. It leaves to [Device.CheckFile] what that method finds.
//
// After damage, ScrubFile rewrites the file, and reports whether that succeeded. It does unless the record of a stored
// key is also damaged in the kernel's page cache, or is no longer there.
func (d *Device) ScrubFile(ctx context.Context) (repaired bool, damage error) {
	if d.disk == nil || d.CheckFile() != nil {
		return false, nil
	}
	if damage = d.log.verifyOnDisk(ctx, d.disk.path); damage == nil || ctx.Err() != nil {
		return false, damage
	}
	d.mu.Lock()
	rewritten := !d.closed && d.rewriteLocked(d.state, d.entries) == nil
	d.mu.Unlock()
	return rewritten && d.Sync(ctx) == nil, damage
}

// verifyOnDisk authenticates the header and the records that the file at path has at the time of the call.
func (l *log) verifyOnDisk(ctx context.Context, path string) error {
	l.mu.Lock() // excludes a rewrite, which would replace the file, the box and the size
	file, err := uncached.Open(ctx, path)
	onDisk, size := &log{box: l.box, end: int64(headerSize)}, l.end
	l.mu.Unlock()
	if err != nil {
		return err
	}
	defer file.Close()

	in := bufio.NewReaderSize(io.NewSectionReader(file, 0, size), ioBufferSize)
	_, err = io.ReadFull(in, onDisk.header[:]) // each record authenticates the header
	buffer := make([]byte, maxSealedSize)
	defer secret.Wipe(buffer)
	for err == nil && onDisk.end < size {
		var at location
		if at, _, err = onDisk.readNext(in, buffer); err == nil {
			onDisk.nextNumber, onDisk.end = at.number+1, at.end()
		}
	}
	if err != nil {
		return fmt.Errorf("%s is damaged or unreadable at byte %d", path, onDisk.end)
	}
	return nil
}
