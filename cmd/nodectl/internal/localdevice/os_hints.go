package localdevice

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// osErrorHints holds the hints for operating system errors. These errors do not mean that the data of the
// node or its device is corrupt, so no hint suggests deleting or replacing it.
var osErrorHints = []struct {
	err  error
	hint string
}{
	{syscall.EADDRINUSE, "stop the program that is using this port, or choose another port in the listen setting"},
	{syscall.EADDRNOTAVAIL, "listen on an address of this machine, or assign that address to a network interface"},
	{syscall.ENOSPC, "free up space on the disk that holds this file, then try again"},
	{syscall.EDQUOT, "raise the user's quota on the disk that holds this file, then try again"},
	{syscall.EROFS, "remount the file system read-write, then try again; " +
		"if the kernel made it read-only, check the disk first; nothing is lost"},
	{syscall.ENODEV, "move this file's directory to a file system that supports mmap (ext4, xfs), " +
		"and update the configuration; nothing is lost"},
	{syscall.EIO, "the disk is failing: copy its data to another disk while you can, " +
		"and start the node from there; never start two copies of a node"},
	{syscall.EMFILE, "raise the process's limit on open files (LimitNOFILE, ulimit -n), then try again"},
	{syscall.ENFILE, "raise the system's limit on open files (fs.file-max), then try again"},
	{syscall.ENOMEM, "give the machine or the process more memory, then try again"},
	{fs.ErrPermission, "run as the owner of this file, or correct its ownership with chown"},
	{syscall.ENOTDIR, "a file is where a directory is expected: restore the directory, or specify another path"},
	{syscall.EISDIR, "a directory is where a file is expected: restore the file, or specify another path"},
}

// OSErrorHint returns the hint for an operating system error, or "" if there is none.
func OSErrorHint(err error) string {
	var netErr *net.OpError
	isTCPListen := errors.As(err, &netErr) && netErr.Op == "listen" && netErr.Net == "tcp"
	if isTCPListen && errors.Is(err, fs.ErrPermission) {
		return "choose a higher port: a port below 1024 requires root, " +
			"or AmbientCapabilities=CAP_NET_BIND_SERVICE in the systemd unit"
	}
	for _, entry := range osErrorHints {
		if errors.Is(err, entry.err) {
			return entry.hint
		}
	}
	return ""
}

// WithDeviceHint adds the redacted device URI and a hint to an error from opening the device.
func WithDeviceHint(cfg *settings.Config, err error) error {
	err = fmt.Errorf("device %s: %w", drivers.Redact(cfg.Device), err)
	switch hint := OSErrorHint(err); {
	case hints.Has(err):
		return err
	case errors.Is(err, hsm.ErrInUse):
		return hints.Wrap("only one process can use a device at a time: stop the other one", err)
	case hint != "":
		return hints.Wrap(hint, err)
	case errors.Is(err, fs.ErrNotExist):
		return hints.Wrap(MissingDirHint, err)
	case errors.Is(err, hsm.ErrStorage):
		return hints.Wrap("restore the correct file, secret or version of this program. "+
			"Only if that is impossible, move the file to a safe place and run "+
			"nodectl device replace --node NODE --reason TEXT, which restores its keys from the cluster", err)
	}
	return hints.Wrap("correct the device's URI, or plug in the device", err)
}
