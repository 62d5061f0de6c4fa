package device

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// Wipe erases the device's keys and its DKEK. The device must be provisioned before it can be used
// again. Wiping a blank device does nothing.
//
// serial is the serial number of the device that the operator intends to wipe. Wipe refuses if the
// node has a different device, if the device cannot wrap keys, if another member uses the same device,
// or if [Device.CheckSafeToErase] fails, for example because a key would be lost. It also calls
// checkCanReprovision, which must return an error if the cluster could not provision the device again.
// Unless acceptLoss is true, Wipe also refuses to erase the last working device for a key.
func (d *Device) Wipe(
	ctx context.Context, serial string, acceptLoss bool, checkCanReprovision func(context.Context) error,
) error {
	info, err := d.token.Info(ctx)
	if err != nil {
		return err
	}
	if info.Serial != serial {
		return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf(
			"this node's device has serial %.64s, not %.64s: nothing was erased", info.Serial, serial)}
	}
	// The keys of a device that cannot wrap keys have no backup, and a wipe would not make it usable.
	if !d.token.Capabilities().Wraps() {
		return d.CannotGenerateError()
	}
	if info.State == hsm.Blank {
		return nil
	}

	// Refuse if another member uses the same device. CheckNotShared can ignore a member that is being
	// replaced. There is none here, hence the zero node ID.
	sharedErr := CheckNotShared(d.node.View(), d.node.ID(), dkek.NodeID{}, info.Kind, info.Serial)
	if sharedErr != nil {
		sharedErr.Message = "nothing was erased: " + sharedErr.Message
		return sharedErr
	}
	if err := checkCanReprovision(ctx); err != nil {
		return err
	}
	if err := d.CheckSafeToErase(ctx); err != nil {
		return err
	}
	if !acceptLoss {
		if err := d.checkNotLastDevice(ctx); err != nil {
			return err
		}
	}

	// A device is erased by initialising it. It then waits for a DKEK share, which it is not given.
	const (
		maxLabelLen = 32 // bytes; see hsm.InitOptions
		shares      = 1  // the smallest number that a device accepts
	)
	label := text.Truncate("keycustodian "+d.node.Name(), maxLabelLen)
	onStart := func() {} // a wipe need not know when the erasure begins
	if err := d.Initialise(ctx, label, shares, onStart); err != nil {
		d.node.Logger().Error("failed to wipe the device, which may still hold keys and the DKEK; "+
			"store it securely until a wipe succeeds",
			"serial", serial, "reason", RedactPINPath(err))
		return err
	}
	d.node.Logger().Warn("the device was wiped, and must be provisioned before it can be used again: "+
		hints.For(cause.MemberLacksDKEK, d.node.Name()), "serial", serial)

	// Report the new state before returning, so that the operator's next command does not find the
	// device listed as ready. If this fails, probeLoop retries it in the background.
	if _, err := d.Probe(ctx); err == nil {
		_ = d.ReportIfChanged(ctx)
	}
	return nil
}

// checkNotLastDevice polls the members, and returns an error if a key has no working device besides this one.
func (d *Device) checkNotLastDevice(ctx context.Context) error {
	view, err := d.node.LatestView(ctx)
	if err != nil {
		return err
	}
	d.node.PollMembers(ctx, view)
	lastDevice := survey.ReportedFacts(d.node, view).DescribeLastDevice(d.node.ID())
	if lastDevice == "" {
		return nil
	}
	return cause.WipesLastDevice.Wrap(
		local.WrongState("nothing was erased, because %s: %s", lastDevice, safety.LastDeviceRemedy), d.node.Name())
}
