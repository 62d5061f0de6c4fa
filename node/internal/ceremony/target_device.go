package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// checkDeviceApproved refuses a device that is not the one in this node's entry of an approved Open: it
// was plugged in since. The error names the device by what. Certificates are compared if both
// have one.
func checkDeviceApproved(n *local.Node, open *fsm.CeremonyRequest, what string, info hsm.Info) error {
	entry, err := open.Recipient(n.ID())
	if err != nil {
		return err
	}
	here := info.Kind + " " + info.Serial
	switch {
	case entry.DeviceKind != info.Kind || entry.DeviceSerial != info.Serial:
	case len(entry.Certificate) > 0 && len(info.Certificate) > 0 && !bytes.Equal(entry.Certificate, info.Certificate):
		here += " with another certificate"
	default:
		return nil
	}
	return &approval.AbortError{Detail: fmt.Sprintf("shares were approved for the %s %s %s of %s, and the one here is %s: "+
		"put the right one in, and have it approved: nodectl %s",
		what, entry.DeviceKind, entry.DeviceSerial, n.Name(), here, openCommandFor(open, n.Name()))}
}

// openCommandFor returns the nodectl command that opens such a ceremony for a node.
func openCommandFor(open *fsm.CeremonyRequest, name string) string {
	switch {
	case open.Plan != nil && open.Plan.IsRekey():
		return "dkek rekey"
	case open.Kind == fsm.CeremonyCreate && len(open.Files) > 0:
		return "dkek import"
	}
	return strings.Replace(kindSpecs[open.Kind].openCommand, "NODE", name, 1)
}

// checkTargetDevice refuses to fill this node's own device if it is not the approved one, or if it has
// also become another member's.
func (r *runner) checkTargetDevice(ctx context.Context, open *fsm.CeremonyRequest) error {
	info, err := r.manager.device.Info(ctx)
	if err != nil {
		return err
	}
	if r.ownDevice.initialiseStarted {
		info.Certificate = nil
	}
	if err := checkDeviceApproved(r.node, open, "device", info); err != nil {
		return err
	}
	if shared := device.CheckNotShared(r.node.View(), r.node.ID(), device.ReplacedMember(open), info.Kind, info.Serial); shared != nil {
		return &approval.AbortError{Detail: shared.Message}
	}
	return nil
}

// checkMayProvision checks this node's device before shares are asked for, and refuses one that could not
// be filled: each share that is sent is a risk. Once shares are here only the device itself is
// compared, since a PIN can still be corrected.
func (r *runner) checkMayProvision(ctx context.Context, open *fsm.CeremonyRequest) error {
	if err := r.checkTargetDevice(ctx, open); err != nil || r.gathered != nil {
		return err
	}
	if r.manager.device.IsPreservedByImport(ctx, importedKCV(open)) {
		return nil
	}
	if r.manager.device.CanRekeyInPlace(ctx) {
		return r.manager.device.CheckMayLoseDKEK(ctx, hsm.Info{State: hsm.Ready, Serial: r.manager.device.Serial()})
	}
	err := r.manager.checkCanInitialise(ctx)
	var refused *fsm.Error
	if errors.As(err, &refused) {
		return &approval.AbortError{Detail: refused.Message}
	}
	if err != nil {
		return err
	}
	if err := r.manager.device.CheckSafeToErase(ctx); err != nil {
		return err
	}
	return r.checkOutageBeforeErase(ctx, open)
}

// checkCanInitialise refuses, with an *fsm.Error, a device that could not be initialised because a PIN is
// missing or unfit.
func (c *Manager) checkCanInitialise(ctx context.Context) error {
	info, err := c.device.Info(ctx)
	if err != nil {
		return err
	}
	err = c.device.CheckInitPINs(ctx)
	var unfit *device.UnusablePINError
	if !errors.As(err, &unfit) || ctx.Err() != nil {
		return err
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"the device %s %s of %s could not be initialised, so no share is asked for: %v: %s; then try again",
		info.Kind, info.Serial, c.node.Name(), unfit, unfit.Hint())}
}
