package datadir

import (
	"os"

	"golang.org/x/sys/unix"
)

// Erase removes a file through files, which must be stored in d, and then overwrites its blocks, so that they do not
// retain a secret. That is best effort, because flash memory and copy-on-write file systems write to other blocks. A
// file to which a hard link still refers is only removed.
func (d Dir) Erase(files Files, name string) error {
	file, err := os.OpenFile(d.path(name), os.O_WRONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return files.Remove(name)
	}
	defer file.Close()
	// The removal must be durable first, or a crash could bring back a file of zeros.
	if err := files.Remove(name); err != nil {
		return err
	}
	var stat unix.Stat_t
	if err := unix.Fstat(int(file.Fd()), &stat); err != nil || stat.Nlink > 0 {
		return nil
	}
	if _, err := file.Write(make([]byte, stat.Size)); err == nil {
		file.Sync()
	}
	return nil
}
