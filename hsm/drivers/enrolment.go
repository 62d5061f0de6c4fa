//go:build pkcs11

package drivers

import (
	"context"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// enrolment is the enrolment record that a URI refers to, or the zero value if there is none. The
// record lists the key types that passed a backup and restore test on the device. A key of any
// other type might not be restorable from a backup.
type enrolment struct {
	path   string
	record enrol.Record
}

// readEnrolment loads the record at path. It returns the zero value if path is empty.
func readEnrolment(ctx context.Context, path string) (enrolment, error) {
	if path == "" {
		return enrolment{}, nil
	}
	// Await returns when ctx is done, even if reading the file blocks.
	record, err := secret.Await(ctx, func() (enrol.Record, error) { return enrol.Load(path) })
	return enrolment{path, record}, err
}

// types returns the key types that passed the restore test. The result is never nil.
func (e enrolment) types() []hsm.KeyType { return e.record.Types() }

// check returns an error if the record belongs to a different device or firmware version.
func (e enrolment) check(ctx context.Context, device hsm.Device) error {
	if e.path == "" {
		return nil
	}
	info, err := device.Info(ctx)
	if err != nil {
		return err
	}
	if err := e.record.Check(info); err != nil {
		return cause.EnrolmentMismatch.New("%s: %w", e.path, err)
	}
	return nil
}

// followsEnrolment reports whether this mode restricts a device to its enrolled key types.
func (m openMode) followsEnrolment() bool { return m == modeUse || m == modeWait }
