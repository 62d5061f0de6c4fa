// Package localdevice opens a device on this machine, and words the hints for errors of such a device and of the
// operating system. The daemon and the commands that need no node share it. Start with [OpenDevice] and [DeviceHint].
package localdevice

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// OpenDevice opens the device that a URI names. The URI may also name an enrolment record, which limits the
// device to the key types that "nodectl device enroll" could restore on it. If forEnrolment is set, OpenDevice
// ignores that record and enables every key type that the device might support.
func OpenDevice(ctx context.Context, uri string, seal *hsm.Secret, forEnrolment bool) (hsm.Token, error) {
	if forEnrolment {
		return drivers.OpenToEnrol(ctx, uri, seal)
	}
	return drivers.OpenWith(ctx, uri, seal)
}

// ChangeSOPIN replaces the SO-PIN, if the device supports that.
func ChangeSOPIN(ctx context.Context, token hsm.Token, old, new *secret.Bytes) error {
	changer, ok := token.Device.(hsm.SOPINChanger)
	if !ok {
		return fmt.Errorf("cannot change the SO-PIN: %w", hsm.ErrUnsupported)
	}
	return changer.ChangeSOPIN(ctx, old, new)
}
