package ceremony

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// This file turns the shares that a node has gathered into a DKEK.
//
// Here, a quorum is a set of as many holders as the sharing's threshold. Each of their shares yields
// one partial, and the XOR of the partials is the DKEK. A device that can compute this XOR itself
// (Combines, in its capabilities) receives the partials one at a time, so that the host does not have
// to compute the DKEK. For any other device, the host combines the partials and imports the result as
// a single share. With a threshold of 1, the only partial is the DKEK.

// loadDKEKIntoDevice loads the DKEK into this node's own device, using the shares of quorum in
// r.gathered, and returns the DKEK's check value. The caller must compare that with the expected one.
//
// Normally the device is erased first. A call after a failure erases it again, so no half-finished import
// is ever continued. After a few failures, a [device.WriteLimiter] pauses the attempts.
//
// The device is not erased in two cases:
//
//   - The ceremony imports an existing DKEK, and the device already has that DKEK and keys from before it
//     joined the cluster. The device is left unchanged, so that the cluster can adopt those keys.
//   - During a rekey, a software device changes its DKEK in place.
func (r *runner) loadDKEKIntoDevice(
	ctx context.Context, request *fsm.CeremonyRequest, quorum []dkek.NodeID,
) (dkek.KCV, error) {
	r.setActivity("initialising the device")
	// The device may have been swapped while the shares were being gathered.
	if err := r.checkTargetDevice(ctx, request); err != nil {
		return dkek.KCV{}, err
	}

	if r.manager.device.IsPreservedByImport(ctx, importedKCV(request)) {
		// The device already has the imported DKEK, and is left as it is. It does not receive the shares,
		// so its check value would prove nothing about them. Compute the check value from the shares
		// instead.
		var kcv dkek.KCV
		const combine = true
		err := feedQuorum(r.gathered, quorum, combine, dkek.KCV{} /* unchecked */, func(combined *dkek.Secret) error {
			kcv = dkek.KCVOf(combined)
			return nil
		})
		return kcv, err
	}

	// Plan.Former is set if this DKEK has replaced another in a rekey. Suppose that the node restarted
	// with the new DKEK in its device, but with a replicated state from before the rekey. It would
	// mistake the device for that of another cluster. So write the state to disk before the device is
	// changed. Once is enough, and a snapshot in every retry would wear out the disk.
	if r.gathered.sharing.Plan.Former != nil && !r.ownDevice.statePersisted {
		if err := r.manager.persistState(); err != nil {
			return dkek.KCV{}, fmt.Errorf("node: cannot save the cluster state, so the device was not changed: %w", err)
		}
		r.ownDevice.statePersisted = true
	}
	if r.manager.device.CanRekeyInPlace(ctx) {
		err := r.changeDKEKInPlace(ctx, request, quorum) // fails unless the shares yield request.Source.KCV
		return request.Source.KCV, err
	}
	if err := r.testKeysBeforeErase(ctx, request, quorum); err != nil {
		return dkek.KCV{}, err
	}
	var kcv dkek.KCV
	task := device.WriteTask{Action: "load the DKEK", Ceremony: r.id}
	err := r.manager.device.LimitWrites(ctx, task, func() (err error) {
		kcv, err = r.eraseDeviceAndImportDKEK(ctx, request, quorum)
		return err
	})
	return kcv, err
}

// eraseDeviceAndImportDKEK erases this node's own device if that is safe, imports the shares of quorum,
// and returns the check value that the device reports.
func (r *runner) eraseDeviceAndImportDKEK(
	ctx context.Context, request *fsm.CeremonyRequest, quorum []dkek.NodeID,
) (dkek.KCV, error) {
	if err := r.manager.device.CheckSafeToErase(ctx); err != nil {
		return dkek.KCV{}, err
	}
	// Another device may have failed while the shares were being gathered, leaving this one as the
	// last that can serve some key.
	if err := r.checkOutageBeforeErase(ctx, request); err != nil {
		return dkek.KCV{}, err
	}

	shareCount := len(quorum)
	if !r.manager.device.Capabilities().Combines {
		shareCount = 1 // the host combines the partials, and imports the DKEK as one share
	}
	// Initialise consumes an SO-PIN that an operator has entered, so copy it in case it is needed again.
	enteredSOPIN := r.manager.device.EnteredSOPIN()
	defer enteredSOPIN.Wipe()
	const maxLabelLen = 32 // see hsm.InitOptions
	label := text.Truncate("keycustodian "+r.node.Name(), maxLabelLen)
	// Initialise calls onStart just before it erases the device, so that a retry knows that the device may
	// have been erased.
	onStart := func() { r.ownDevice.initialiseStarted = true }
	if err := r.manager.device.Initialise(ctx, label, shareCount, onStart); err != nil {
		return dkek.KCV{}, err
	}
	if reprovisionFollows(r.node.View(), request) {
		r.manager.device.RetainSOPIN(enteredSOPIN)
	}
	// If the node crashes after the import, it needs this record to report whose shares it used.
	if err := r.saveProvisionRecord(quorum); err != nil {
		return dkek.KCV{}, err
	}
	if err := r.node.Failpoint(ctx, "device initialised"); err != nil {
		return dkek.KCV{}, err
	}
	return r.importDKEK(ctx, quorum, shareCount)
}

// importDKEK imports the DKEK into this node's own device, which has just been initialised to expect
// shareCount shares. It returns the check value that the device reports.
func (r *runner) importDKEK(ctx context.Context, quorum []dkek.NodeID, shareCount int) (dkek.KCV, error) {
	importShare := func(secret *dkek.Secret) error {
		_, err := r.manager.device.ImportShare(ctx, secret)
		return err
	}
	wantKCV := r.gathered.sharing.Plan.KCV
	isFirstSharing := r.gathered.sharing.Plan.Previous == (dkek.Hash{})
	if isFirstSharing {
		// The first DKEK may be imported from files that people supply. If a file is wrong, the ceremony
		// must fail, but a mismatch that feedQuorum reports would only be retried. A zero wantKCV disables
		// that check, and leaves the comparison to the caller.
		wantKCV = dkek.KCV{}
	}
	combine := shareCount == 1
	if err := feedQuorum(r.gathered, quorum, combine, wantKCV, importShare); err != nil {
		return dkek.KCV{}, err
	}

	status, err := r.manager.device.DKEKStatus(ctx)
	if err != nil {
		return dkek.KCV{}, err
	}
	if status.Shares != shareCount || status.Missing != 0 {
		return dkek.KCV{}, fmt.Errorf(
			"node: the device reports %d of %d shares missing after all were imported, and will be initialised again",
			status.Missing, status.Shares)
	}
	return dkek.KCV(status.KCV), nil
}

// reprovisionFollows reports whether the device is expected to be provisioned again soon, so that its
// SO-PIN will be needed a second time.
//
// That happens after the theft of a device. The operators then run a plan (a signed list of steps) that
// provisions a replacement, and then a rekey provisions the replacement again. In that case:
//
//   - request loads a DKEK that is also in a device recorded as lost, and
//   - request is a step of a plan.
func reprovisionFollows(view *fsm.View, request *fsm.CeremonyRequest) bool {
	for former := range view.FormerDevices() {
		// former is a device that has left the cluster. Lost is not empty if it is recorded as lost, and
		// Exposure names the DKEK that it must be assumed to contain.
		if former.Lost != "" && former.Exposure(view).KCV == request.Source.KCV {
			return request.PlanStep() != fsm.StepRef{}
		}
	}
	return false
}

// changeDKEKInPlace replaces the DKEK of this node's software device without erasing the device, so
// that its keys stay in use.
func (r *runner) changeDKEKInPlace(ctx context.Context, request *fsm.CeremonyRequest, quorum []dkek.NodeID) error {
	ownDevice := r.manager.device
	// Refuse if the rekey still needs the former DKEK in this device. CheckDKEKErasable uses only the
	// state and the serial number in the Info. The device is known to have a DKEK, so its state is Ready.
	if err := ownDevice.CheckDKEKErasable(ctx, hsm.Info{State: hsm.Ready, Serial: ownDevice.Serial()}); err != nil {
		return err
	}
	if err := r.saveProvisionRecord(quorum); err != nil {
		return err
	}
	return withCombinedDKEK(r.gathered, quorum, request.Source.KCV, func(newDKEK *dkek.Secret) error {
		// The device does not reload the keys that it already holds, so it would not notice if their
		// new blobs were unusable. Test a sample of them before giving up the former DKEK.
		if err := r.manager.scratch.runInTemporaryDevice(ctx, newDKEK, rekeyKeyTest(rekeySampleSize)); err != nil {
			return err
		}
		return ownDevice.ChangeDKEK(ctx, newDKEK)
	})
}

// withCombinedDKEK combines the shares of quorum in this host's memory, verifies that the DKEK
// has the check value wantKCV, and passes it to use. The DKEK is wiped when use returns.
func withCombinedDKEK(
	gathered *gatheredShares, quorum []dkek.NodeID, wantKCV dkek.KCV, use func(*dkek.Secret) error,
) error {
	const combine = true
	return feedQuorum(gathered, quorum, combine, wantKCV, func(combined *dkek.Secret) error {
		// feedQuorum skips this comparison if the quorum has a single holder.
		if kcv := dkek.KCVOf(combined); kcv != wantKCV {
			return &approval.AbortError{Detail: fmt.Sprintf("%s%v instead of %v", phrase.WrongKCVPrefix, kcv, wantKCV)}
		}
		return use(combined)
	})
}

// feedQuorum computes the partials of quorum and passes them to consume, which must not retain its
// argument.
//
// If combine is false, consume is called once for each partial, which is wiped before the next one is
// computed. If combine is true, consume is called once with the DKEK itself.
//
// wantKCV is checked only if several partials are combined, and only if it is not zero. In all other
// cases the caller must compare the check value.
func feedQuorum(
	gathered *gatheredShares, quorum []dkek.NodeID, combine bool, wantKCV dkek.KCV, consume func(*dkek.Secret) error,
) error {
	// The partial of a single holder is the DKEK already.
	if !combine || len(quorum) == 1 {
		return feedEachPartial(gathered, quorum, consume)
	}

	var partials []*dkek.Secret
	defer func() {
		for _, partial := range partials {
			partial.Wipe()
		}
	}()
	for _, holder := range quorum {
		partial, err := gathered.ComputePartial(quorum, holder)
		if err != nil {
			return err
		}
		partials = append(partials, partial)
	}

	combined, err := dkek.CombinePartials(&gathered.sharing.Plan, partials, wantKCV)
	if errors.Is(err, dkek.AllZero) {
		return zeroDKEKError()
	}
	if err != nil {
		return err
	}
	defer combined.Wipe()
	return consume(combined)
}

// feedEachPartial passes the partials of quorum to consume, so that only one is in memory at a time.
func feedEachPartial(gathered *gatheredShares, quorum []dkek.NodeID, consume func(*dkek.Secret) error) error {
	feedAndWipe := func(holder dkek.NodeID) error {
		partial, err := gathered.ComputePartial(quorum, holder)
		if err != nil {
			return err
		}
		defer partial.Wipe()
		return consume(partial)
	}
	for _, holder := range quorum {
		if err := feedAndWipe(holder); err != nil {
			return err
		}
	}
	return nil
}
