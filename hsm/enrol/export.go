package enrol

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
)

// Export is the result of [TryExport], which tests one way of extracting keys from a device with the user PIN alone.
type Export string

// These are the results of [TryExport].
const (
	ExportNotTried Export = "not tried"
	ExportRefused  Export = "refused"
	ExportPossible Export = "possible"
)

// Weakness describes the weakness that the enrolment found in the device, for status output. It returns "" if none
// was found.
func (r Record) Weakness() string {
	if r.PINExport == ExportPossible {
		return phrase.PINExtractsKeys
	}
	return ""
}

// TryExport tests whether the user PIN is enough to extract keys from device. It generates a key of the given type,
// clears the DKEK, imports a new DKEK, and wraps the key under the new one. If that succeeds, an attacker who has
// the PIN could do the same with a DKEK of their choice, and decrypt the wrapped key.
//
// The test destroys the device's DKEK, so the caller must ensure that it is a throw-away one. TryExport returns
// [ExportNotTried] if the device holds any object or is not an [hsm.DKEKClearer]. After an error, the result must be
// ignored.
func TryExport(ctx context.Context, device hsm.Device, keyType hsm.KeyType) (found Export, err error) {
	clearer, ok := device.(hsm.DKEKClearer)
	if !ok {
		return ExportNotTried, nil
	}
	if objects, err := device.List(ctx); err != nil || len(objects) > 0 {
		return ExportNotTried, err
	}
	// Delete the test key afterwards, even if ctx has been cancelled.
	defer func() { err = errors.Join(err, Clean(context.WithoutCancel(ctx), device)) }()
	p := probe{device: device, slot: 1, keyType: keyType}
	if err := p.generate(ctx); err != nil {
		return ExportNotTried, err
	}
	cleared, err := clearer.ClearDKEK(ctx)
	switch {
	case errors.Is(err, hsm.ErrUnsupported):
		return ExportNotTried, nil
	case err != nil:
		return ExportNotTried, err
	case !cleared:
		return ExportRefused, nil
	}
	if err := p.wrapUnderNewDKEK(ctx, device); err != nil {
		return ExportNotTried, fmt.Errorf("enrol: the key export test failed after the device cleared its DKEK: %w",
			err)
	}
	return ExportPossible, nil
}

// wrapUnderNewDKEK imports random shares into a device whose DKEK was cleared, and checks that the device wraps the
// key under the resulting DKEK.
func (p *probe) wrapUnderNewDKEK(ctx context.Context, device hsm.Device) error {
	status, err := device.DKEK(ctx)
	if err != nil {
		return err
	}
	if status.Missing == 0 { // the number of shares that the device still requires
		return errors.New("the device does not expect any shares of a new DKEK")
	}
	for range status.Missing {
		share := secret.Random(hsm.ShareSize)
		status, err = device.ImportShare(ctx, share)
		share.Wipe()
		if err != nil {
			return err
		}
	}
	if err := p.wrap(ctx); err != nil {
		return err
	}
	header, err := keyblob.ParseHeader(p.blob)
	if err == nil && hsm.KCV(header.KCV) != status.KCV {
		err = errors.New("the device did not wrap the test key under the new DKEK")
	}
	return err
}
