package ceremony

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// This file decides whether a configured token may be erased and used as a scratch device.

// checkUsableAsScratch returns an error if the configured token d must not be used for proofs. A proof
// erases the token, so it must be blank, have the label ScratchLabel, or have lost it in an interrupted
// erasure. It must not be a member's own device, and must not hold another program's objects. It also needs
// usable PINs, and must not expose the DKEK to a host that does not otherwise see it.
func (s *ScratchManager) checkUsableAsScratch(ctx context.Context, d *scratchDevice) error {
	if d.PIN == nil || d.SOPIN == nil {
		return fmt.Errorf("node: scratch device %s requires both PINs, because it is initialised for every test: "+
			"set pin-source and so-pin-source in its URI", d.name())
	}

	// The host must not see the DKEK, unless it has the DKEK anyway because the node's own device is
	// software. So two kinds of scratch device are refused at a node with a hardware device:
	//
	//   - A software device.
	//   - A device that cannot combine shares itself, such as a PKCS #11 token. The host would have to
	//     combine them in memory. This is allowed if the host already does so for the node's own device.
	newlyCombinesInHost := !d.Capabilities().Combines && s.ownDevice.Capabilities().Combines
	exposesDKEK := devicekind.Named(d.info.Kind).Software || newlyCombinesInHost
	if !s.ownDevice.ProbeIsSoftware(ctx) && exposesDKEK {
		return fmt.Errorf("node: scratch device %s would expose the DKEK in this host's memory: %w",
			d.name(), errNoScratchDevice)
	}

	if d.info.StateHidden {
		if err := s.loginAndReloadInfo(ctx, d); err != nil {
			return err
		}
	}
	if d.info.State != hsm.Blank && d.info.Label != ScratchLabel && !s.isHalfErased(d.info) {
		return fmt.Errorf("node: scratch device %s is not blank (%s, label %.32q): "+
			"to use it, initialise it with the label %q, which erases it",
			d.name(), d.info.State, d.info.Label, ScratchLabel)
	}

	if err := s.checkNotMemberDevice(ctx, d); err != nil {
		return err
	}
	// RejectedPINs is the node's record of PINs that devices have refused. The check sends no PIN to the token.
	if err := s.ownDevice.RejectedPINs().CheckInitPINs(ctx, d.Device, d.PIN, d.SOPIN); err != nil {
		return fmt.Errorf("node: scratch device %s cannot be initialised: %w: correct its pin-source and so-pin-source",
			d.name(), err)
	}
	return s.checkNoForeignObjects(ctx, d)
}

// loginAndReloadInfo updates d.info for a token that shows its state and label only after a login, such as a YubiHSM.
// It sends no PIN to a member's device, where a wrong one could use up an attempt.
func (s *ScratchManager) loginAndReloadInfo(ctx context.Context, d *scratchDevice) error {
	if err := s.checkNotMemberDevice(ctx, d); err != nil {
		return err
	}
	pin, err := d.PIN(ctx)
	if err != nil {
		return err
	}
	defer pin.Wipe()
	if err := d.login(ctx, pin); err != nil {
		return fmt.Errorf("node: cannot log in to scratch device %s to read its state: %w", d.name(), err)
	}
	d.info, err = d.Info(ctx)
	return err
}

// checkNotMemberDevice returns an error if the token d is, or may be, the own device of this node or of any
// other member.
func (s *ScratchManager) checkNotMemberDevice(ctx context.Context, d *scratchDevice) error {
	view, err := s.viewForOwnerCheck(ctx, d.info.Serial)
	if err != nil {
		return fmt.Errorf("node: scratch device %s %w: %w", d.name(), errScratchOwnerUnknown, err)
	}
	owner := ""
	if ownInfo, err := s.ownDevice.Info(ctx); err == nil && ownInfo.Serial == d.info.Serial {
		owner = s.node.Name()
	}
	for member := range view.Members() {
		if member.Device != nil && member.Device.Serial == d.info.Serial {
			owner = member.Name
		}
	}
	if owner != "" {
		return fmt.Errorf("node: scratch device %s is the device of %s and must not be erased: configure another one",
			d.name(), owner)
	}
	return nil
}

// checkNoForeignObjects returns an error if the token d holds any object. The node erases the token
// after each proof, so an object in it belongs to another program.
//
// Two tokens pass without being checked: a labelled one whose erasure is still pending, because it has to
// be erased in any case, and one that cannot be listed with the configured PIN.
func (s *ScratchManager) checkNoForeignObjects(ctx context.Context, d *scratchDevice) error {
	pending, err := s.pendingErasures()
	if err != nil || (slices.Contains(pending, d.info.Serial) && d.info.Label == ScratchLabel) {
		return err
	}

	// ListContents calls the function only if the token requires a login.
	objects, err := device.ListContents(ctx, d.Device, func() error {
		pin, err := d.PIN(ctx)
		if err != nil {
			return err
		}
		defer pin.Wipe()
		return d.login(ctx, pin)
	})
	if device.IsPINError(err) {
		// Rely on the caller's check that the token is blank or labelled as a scratch device.
		return nil
	}
	if err != nil {
		err = fmt.Errorf("node: the objects in scratch device %s cannot be listed: %w", d.name(), err)
		return &scratchContentsError{err}
	}
	if len(objects) > 0 {
		err = fmt.Errorf("node: cannot use scratch device %s: slot %d holds an object of another program (%s %.64q): "+
			"delete the object, or configure another device",
			d.name(), objects[0].Slot, objects[0].Type, objects[0].Label)
		return &scratchContentsError{err}
	}
	return nil
}

// viewForOwnerCheck returns a view in which to look up whether the token with the given serial number
// is a member's own device.
//
// A node that has just started may not know all members yet, so the view is normally confirmed by a
// quorum. The exception is a token that may hold the DKEK, whose erasure must not depend on a quorum.
func (s *ScratchManager) viewForOwnerCheck(ctx context.Context, serial string) (*fsm.View, error) {
	if pending, err := s.pendingErasures(); err == nil && slices.Contains(pending, serial) {
		return s.node.View(), nil
	}
	return s.node.LatestView(ctx)
}
