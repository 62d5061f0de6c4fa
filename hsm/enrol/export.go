package enrol

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Export says whether the user PIN alone takes keys out of a device, by the way that [TryExport] tries.
type Export string

// What [TryExport] finds.
const (
	ExportNotTried Export = "not tried"
	ExportRefused  Export = "refused"
	ExportPossible Export = "possible"
)

// Weakness returns what the record has found against the device, in words for status, or "".
func (r Record) Weakness() string {
	if r.PINExport == ExportPossible {
		return "the PIN alone takes every key out of this card"
	}
	return ""
}

// TryExport makes a key of a type, clears the DKEK, imports another and wraps the key under that one.
// It destroys the device's DKEK, so the caller must know that this is a throw-away one. It tries nothing
// on a device that holds any object, or that is no [hsm.DKEKClearer]. With an error, nothing is known.
func TryExport(ctx context.Context, device hsm.Device, keyType hsm.KeyType) (found Export, err error) {
	clearer, ok := device.(hsm.DKEKClearer)
	if !ok {
		return ExportNotTried, nil
	}
	if objects, err := device.List(ctx); err != nil || len(objects) > 0 {
		return ExportNotTried, err
	}
	defer func() { err = errors.Join(err, Clean(context.WithoutCancel(ctx), device)) }()
	p := probe{device: device, slot: 1, keyType: keyType}
	if err := p.generate(ctx); err != nil {
		return ExportNotTried, err
	}
	switch cleared, err := clearer.ClearDKEK(ctx); {
	case errors.Is(err, hsm.ErrUnsupported):
		return ExportNotTried, nil
	case err != nil:
		return ExportNotTried, err
	case !cleared:
		return ExportRefused, nil
	}
	if err := p.wrapUnderNewDKEK(ctx); err != nil {
		return ExportNotTried, fmt.Errorf("enrol: the device has cleared its DKEK, and then: %w", err)
	}
	return ExportPossible, nil
}

// wrapUnderNewDKEK gives a device whose DKEK was cleared a random one, and wraps the key under it.
func (p *probe) wrapUnderNewDKEK(ctx context.Context) error {
	status, err := p.device.DKEK(ctx)
	if err != nil {
		return err
	}
	if status.Missing == 0 {
		return errors.New("it asks for no shares")
	}
	for range status.Missing {
		share := secret.Random(hsm.ShareSize)
		status, err = p.device.ImportShare(ctx, share)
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
		err = errors.New("it wraps the key under another DKEK than the new one")
	}
	return err
}
