package device

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// Wipe erases the device, unless a key would be lost or the device could not be filled again.
// After that, the device waits for a provision.
func (d *Device) Wipe(ctx context.Context, serial string, canRefill func(context.Context) error) error {
	info, err := d.token.Info(ctx)
	if err != nil {
		return err
	}
	if info.Serial != serial {
		return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf("the device here has serial %.64s, not %.64s: nothing was erased", info.Serial, serial)}
	}
	if !d.token.Capabilities().Wraps() {
		return d.CannotGenerateError()
	}
	if info.State == hsm.Blank {
		return nil
	}
	if shared := CheckNotShared(d.node.View(), d.node.ID(), dkek.NodeID{}, info.Kind, info.Serial); shared != nil {
		shared.Message = "nothing was erased: " + shared.Message
		return shared
	}
	if err := canRefill(ctx); err != nil {
		return err
	}
	if err := d.CheckSafeToErase(ctx); err != nil {
		return err
	}
	if err := d.Initialise(ctx, text.Clip("keycustodian "+d.node.Name(), 32), 1, func() {}); err != nil {
		d.node.Logger().Error("the wipe of the device failed", "serial", serial, "reason", RedactPINPath(err))
		return err
	}
	d.node.Logger().Warn("the device is wiped", "serial", serial)
	if _, err := d.Probe(ctx); err == nil {
		_ = d.ReportIfChanged(ctx) // the next command must not take the device for ready; watch repeats a report that fails
	}
	return nil
}
