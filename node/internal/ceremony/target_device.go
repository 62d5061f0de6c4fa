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

// This file checks a device before it receives the DKEK. The operators approve one particular
// device for each recipient (a node that receives shares). That device is named in the recipient's
// entry in the ceremony request. By the time of the approval, the device may have been swapped, or
// its PINs may have become unavailable.
//
// The checks are made by a runner, which performs this node's part of one ceremony. The runner retries after
// an ordinary error, whereas an [approval.AbortError] aborts the ceremony.

// checkDeviceApproved returns an [approval.AbortError] if the device that info describes is not the
// one that req names for this node. It compares the kind and the serial, and the certificates if
// both sides have one. noun is "device" or "scratch device", for the error message.
func checkDeviceApproved(node *local.Node, req *fsm.CeremonyRequest, noun string, info hsm.Info) error {
	entry, err := req.Recipient(node.ID())
	if err != nil {
		return err
	}
	sameIdentity := entry.DeviceKind == info.Kind && entry.DeviceSerial == info.Serial
	haveCertificates := len(entry.Certificate) > 0 && len(info.Certificate) > 0
	certificatesDiffer := haveCertificates && !bytes.Equal(entry.Certificate, info.Certificate)
	if sameIdentity && !certificatesDiffer {
		return nil
	}

	actual := info.Kind + " " + info.Serial
	if sameIdentity {
		actual += " with another certificate"
	}
	return &approval.AbortError{Detail: fmt.Sprintf(
		"shares were approved for the %s %s %s of %s, and the one here is %s: "+
			"put the right one in, and have it approved: nodectl %s",
		noun, entry.DeviceKind, entry.DeviceSerial, node.Name(), actual, openCommandFor(req, node.Name()))}
}

// openCommandFor returns the nodectl subcommand that opens a ceremony like req for the named node.
// It is used in hints.
func openCommandFor(req *fsm.CeremonyRequest, nodeName string) string {
	switch {
	case req.Plan != nil && req.Plan.IsRekey():
		return "dkek rekey"
	case req.Kind == fsm.CeremonyCreate && len(req.Files) > 0: // the DKEK is read from share files
		return "dkek import"
	}
	return strings.Replace(kindSpecs[req.Kind].openCommand, "NODE", nodeName, 1)
}

// checkTargetDevice returns an [approval.AbortError] if this node's own device is not the approved
// one, or if another member uses the same device and would lose its contents.
func (r *runner) checkTargetDevice(ctx context.Context, req *fsm.CeremonyRequest) error {
	info, err := r.manager.device.Info(ctx)
	if err != nil {
		return err
	}
	if r.ownDevice.initialiseStarted {
		// Some firmware generates a new certificate when it is initialised, so stop comparing it.
		info.Certificate = nil
	}
	if err := checkDeviceApproved(r.node, req, "device", info); err != nil {
		return err
	}

	// A member that the ceremony replaces is allowed to have had the same device.
	replaced := device.ReplacedMember(req)
	if err := device.CheckNotShared(r.node.View(), r.node.ID(), replaced, info.Kind, info.Serial); err != nil {
		return &approval.AbortError{Detail: err.Message}
	}
	return nil
}

// checkMayProvision returns an error if the DKEK may not or cannot be loaded into this node's own
// device. It is called before shares are requested, since every share that is sent is a risk.
//
// It is called again if the runner retries. If the runner has begun to gather shares by then, it checks only
// that the device is still the right one. Aborting for a missing PIN would waste the shares that were
// already sent, whereas the PIN can still be corrected.
func (r *runner) checkMayProvision(ctx context.Context, req *fsm.CeremonyRequest) error {
	if err := r.checkTargetDevice(ctx, req); err != nil {
		return err
	}
	if r.gathered != nil {
		return nil // gathering has begun
	}

	// A ceremony may import an existing DKEK from share files. If the device already has that DKEK,
	// and holds keys that the cluster is to take over, the device is left as it is. It is not erased,
	// so the remaining checks do not apply. importedKCV returns zero for any other ceremony.
	if r.manager.device.IsPreservedByImport(ctx, importedKCV(req)) {
		return nil
	}

	// In a rekey, a software device switches from the former DKEK to the new one without being erased.
	// It does lose the former DKEK, so check that the rekey no longer needs that DKEK in the device.
	if r.manager.device.CanRekeyInPlace(ctx) {
		// CheckDKEKErasable reads only these two fields, so the device need not be queried again. Ready
		// means that it has a complete DKEK, which CanRekeyInPlace has just confirmed.
		return r.manager.device.CheckDKEKErasable(ctx, hsm.Info{State: hsm.Ready, Serial: r.manager.device.Serial()})
	}

	// Any other device is erased and initialised, which requires its PINs. An unusable PIN aborts the
	// ceremony.
	err := r.manager.checkCanInitialise(ctx)
	var refusal *fsm.Error
	if errors.As(err, &refusal) {
		return &approval.AbortError{Detail: refusal.Message}
	}
	if err != nil {
		return err
	}
	// The erasure must not destroy the only copy of an object, or a DKEK that a rekey still needs.
	if err := r.manager.device.CheckSafeToErase(ctx); err != nil {
		return err
	}
	// In a rekey, the erasure must not leave keys unavailable either, unless req accepts that outage.
	return r.checkOutageBeforeErase(ctx, req)
}

// checkCanInitialise checks the PINs with which this node's device would be initialised, without
// sending them to the device. If one is missing or unusable, it returns an [*fsm.Error] that
// explains how to correct it. Other errors are returned unchanged.
func (m *Manager) checkCanInitialise(ctx context.Context) error {
	info, err := m.device.Info(ctx)
	if err != nil {
		return err
	}
	err = m.device.CheckInitPINs(ctx)
	var pinErr *device.UnusablePINError
	if !errors.As(err, &pinErr) || ctx.Err() != nil { // a PIN also seems unusable if reading it was cancelled
		return err
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"the device %s %s of %s could not be initialised, so no shares were requested: %v: %s; then try again",
		info.Kind, info.Serial, m.node.Name(), pinErr, pinErr.Hint())}
}
