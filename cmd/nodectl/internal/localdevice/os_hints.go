package localdevice

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
)

// osErrorHints holds the hints for operating system errors. These errors do not mean that the data of the
// node or its device is corrupt, so no hint suggests deleting or replacing it.
var osErrorHints = []struct {
	err  error
	hint string
}{
	{syscall.EADDRINUSE, "another program has this port: stop it, or set another with listen"},
	{syscall.EADDRNOTAVAIL, "listen on an address of this machine, or give it that address"},
	{syscall.ENOSPC, "make room on the disk of the named file, and start again"},
	{syscall.EDQUOT, "give its user more room on the disk of the named file, and start again"},
	{syscall.EROFS, "mount the disk of the named file for writing, and start again; if the system made the disk read-only, check it first: nothing is lost"},
	{syscall.ENODEV, "move the folder of the named file to a disk whose file system can map files into memory (ext4, xfs), " +
		"and name it in the configuration: nothing is lost"},
	{syscall.EIO, "the disk fails: copy what it holds to another while it can be read, and start there; never start two copies"},
	{syscall.EMFILE, "let the process open more files (LimitNOFILE, ulimit -n), and start again"},
	{syscall.ENFILE, "let the machine open more files (fs.file-max), and start again"},
	{syscall.ENOMEM, "give the machine or the process more memory, and start again"},
	{fs.ErrPermission, "run as the owner of the named file, or give the file back to its owner"},
	{syscall.ENOTDIR, "a file has the name of a folder: put the folder back, or name another"},
	{syscall.EISDIR, "a folder has the name of a file: put the file back, or name another"},
}

// OSErrorHint returns the hint for an operating system error, or "" if there is none.
func OSErrorHint(err error) string {
	var netErr *net.OpError
	isTCPListen := errors.As(err, &netErr) && netErr.Op == "listen" && netErr.Net == "tcp"
	if isTCPListen && errors.Is(err, fs.ErrPermission) {
		return "a port below 1024 needs root, or AmbientCapabilities=CAP_NET_BIND_SERVICE in the unit: or choose a higher port"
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
	case errors.Is(err, hsm.ErrInUse):
		return cli.WithHint("only one process can use a device at a time: stop the other one", err)
	case hint != "":
		return cli.WithHint(hint, err)
	case errors.Is(err, fs.ErrNotExist):
		return cli.WithHint(missingDirHint, err)
	case errors.Is(err, hsm.ErrStorage):
		return cli.WithHint("the device's file is damaged or was sealed under another secret: "+
			"put the right one back, or delete the file and run "+
			"nodectl device replace --node NODE --reason TEXT, which restores its keys from the cluster", err)
	}
	return cli.WithHint("correct the device's URI, or plug it in", err)
}
