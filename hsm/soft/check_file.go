package soft

import (
	"fmt"
	"io"
	"os"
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
