//go:build pkcs11

package drivers

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// enrolment says which key types a URI allows its device to make: those that were restored
// according to a record, and none without a record. Any other type might not be restorable from
// a backup.
type enrolment struct {
	path   string
	record enrol.Record
}

// readEnrolment reads the record at a path. An empty path means no record.
func readEnrolment(ctx context.Context, path string) (enrolment, error) {
	if path == "" {
		return enrolment{}, nil
	}
	record, err := secret.Await(ctx, func() (enrol.Record, error) { return enrol.Load(path) })
	return enrolment{path, record}, err
}

// types returns the key types that were restored; never nil.
func (e enrolment) types() []hsm.KeyType { return e.record.Types() }

// check refuses the record of another device, or of another firmware.
func (e enrolment) check(ctx context.Context, device hsm.Device) error {
	if e.path == "" {
		return nil
	}
	info, err := device.Info(ctx)
	if err != nil {
		return err
	}
	if err := e.record.Check(info); err != nil {
		return fmt.Errorf("%s: %w: enrol this device (nodectl device enroll) and name that file", e.path, err)
	}
	return nil
}

// followsEnrolment reports whether a device is limited to the key types that its enrolment has restored.
func (m openMode) followsEnrolment() bool { return m == modeUse || m == modeWait }
