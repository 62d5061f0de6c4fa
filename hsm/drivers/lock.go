//go:build pkcs11

package drivers

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"runtime"
	"syscall"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// lockedDevice is a PKCS#11 token that is locked against other keycustodian processes in the same
// network namespace. PKCS#11 lets programs share a token, but two nodes would delete each other's keys.
type lockedDevice struct {
	*pkcs11.Device
	lock net.Listener // an abstract Unix socket, which has no file and is released when the process exits
}

// lockDevice locks the token, or returns hsm.ErrInUse if it is already locked. It closes device on
// any error. Only Linux has abstract sockets, so on other systems it returns device without a lock.
func lockDevice(ctx context.Context, device *pkcs11.Device) (hsm.Device, error) {
	if runtime.GOOS != "linux" {
		return device, nil
	}
	info, err := device.Info(ctx)
	if err != nil {
		return nil, errors.Join(err, device.Close())
	}

	id := sha256.Sum256([]byte(info.Model + "\x00" + info.Serial))
	lock, err := net.Listen("unix", fmt.Sprintf("@keycustodian-token-%x", id[:16]))
	if errors.Is(err, syscall.EADDRINUSE) {
		err = &hsm.Error{Op: "open", Device: info.Kind + " " + info.Serial, Err: hsm.ErrInUse}
	}
	if err != nil {
		return nil, errors.Join(err, device.Close())
	}
	return lockedDevice{device, lock}, nil
}

func (d lockedDevice) Close() error { return errors.Join(d.Device.Close(), d.lock.Close()) }
