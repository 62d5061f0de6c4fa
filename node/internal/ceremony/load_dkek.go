package ceremony

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// loadDKEKIntoDevice initialises this node's device and imports the partials of the gathered quorum, one at a
// time. If anything fails, all of it is done again.
func (r *runner) loadDKEKIntoDevice(ctx context.Context, open *fsm.CeremonyRequest, quorum []dkek.NodeID) (dkek.KCV, error) {
	r.setActivity("initialising the device")
	if err := r.checkTargetDevice(ctx, open); err != nil {
		return dkek.KCV{}, err
	}
	if r.manager.device.IsPreservedByImport(ctx, importedKCV(open)) { // its own check value would prove nothing about the shares
		var kcv dkek.KCV
		err := feedQuorum(r.gathered, quorum, true, dkek.KCV{}, func(whole *dkek.Secret) error {
			kcv = dkek.KCVOf(whole)
			return nil
		})
		return kcv, err
	}
	// A node that started with a state from before the new DKEK would take its device for another cluster's.
	if r.gathered.sharing.Plan.Former != nil {
		if err := r.manager.persistState(); err != nil {
			return dkek.KCV{}, fmt.Errorf("node: the device is not changed before the state is on the disk: %w", err)
		}
	}
	if r.manager.device.CanRekeyInPlace(ctx) {
		return open.Source.KCV, r.changeDKEKInPlace(ctx, open, quorum)
	}
	if err := r.manager.device.CheckSafeToErase(ctx); err != nil {
		return dkek.KCV{}, err
	}
	if err := r.checkOutageBeforeErase(ctx, open); err != nil { // one may have failed while the shares were gathered
		return dkek.KCV{}, err
	}
	shares := len(quorum)
	if !r.manager.device.Capabilities().Combines {
		shares = 1
	}
	entered := r.manager.device.EnteredSOPIN()
	defer entered.Wipe()
	label := text.Clip("keycustodian "+r.node.Name(), 32)
	if err := r.manager.device.Initialise(ctx, label, shares, func() { r.ownDevice.initialiseStarted = true }); err != nil {
		return dkek.KCV{}, err
	}
	if reprovisionFollows(r.node.View(), open) {
		r.manager.device.RetainSOPIN(entered)
	}
	if err := r.saveProvisionRecord(quorum); err != nil {
		return dkek.KCV{}, err
	}
	if err := r.node.Failpoint(ctx, "device initialised"); err != nil {
		return dkek.KCV{}, err
	}
	var status hsm.DKEKStatus
	put := func(partial *dkek.Secret) (err error) {
		status, err = r.manager.device.ImportShare(ctx, partial)
		return err
	}
	want := r.gathered.sharing.Plan.KCV
	if r.gathered.sharing.Plan.Previous == (dkek.Hash{}) {
		want = dkek.KCV{} // an imported DKEK: compared when the device has it, since a wrong one ends the ceremony
	}
	if err := feedQuorum(r.gathered, quorum, shares == 1, want, put); err != nil {
		return dkek.KCV{}, err
	}
	status, err := r.manager.device.DKEKStatus(ctx)
	if err != nil {
		return dkek.KCV{}, err
	}
	if status.Shares != shares || status.Missing != 0 {
		return dkek.KCV{}, fmt.Errorf("node: the device counts %d of %d shares missing after all were imported: it is initialised again",
			status.Missing, status.Shares)
	}
	return dkek.KCV(status.KCV), nil
}

// reprovisionFollows reports whether a plan loads a DKEK that is recorded as lost. After a theft, it goes on to replace that.
func reprovisionFollows(view *fsm.View, open *fsm.CeremonyRequest) bool {
	for d := range view.FormerDevices() {
		if d.Lost != "" && d.Exposure(view).KCV == open.Source.KCV {
			return marker.HasStep(open.Reason)
		}
	}
	return false
}

// changeDKEKInPlace is fill for a device that keeps its keys.
func (r *runner) changeDKEKInPlace(ctx context.Context, open *fsm.CeremonyRequest, quorum []dkek.NodeID) error {
	d := r.manager.device
	if err := d.CheckMayLoseDKEK(ctx, hsm.Info{State: hsm.Ready, Serial: d.Serial()}); err != nil {
		return err
	}
	if err := r.saveProvisionRecord(quorum); err != nil {
		return err
	}
	return withCombinedDKEK(r.gathered, quorum, open.Source.KCV, func(whole *dkek.Secret) error {
		if err := r.manager.scratch.testSampleInMemory(ctx, whole); err != nil { // the device itself will load none of the keys that it holds
			return err
		}
		return d.ChangeDKEK(ctx, whole)
	})
}

// withCombinedDKEK puts a DKEK together in this host's locked memory, and checks its check value. It is there only while use runs.
func withCombinedDKEK(g *gatheredShares, quorum []dkek.NodeID, want dkek.KCV, use func(*dkek.Secret) error) error {
	return feedQuorum(g, quorum, true, want, func(whole *dkek.Secret) error {
		if kcv := dkek.KCVOf(whole); kcv != want { // feedQuorum does not compare the share of a single holder
			return &approval.AbortError{Detail: fmt.Sprintf("%s%v instead of %v", wrongKCVPrefix, kcv, want)}
		}
		return use(whole)
	})
}

// feedQuorum gives each partial to put and wipes it. A device that cannot combine partials
// gets the DKEK itself, which is then in this process's memory for a moment. In that case the
// check value must be want; if want is zero, the caller compares it.
func feedQuorum(g *gatheredShares, quorum []dkek.NodeID, combine bool, want dkek.KCV, put func(*dkek.Secret) error) error {
	var partials []*dkek.Secret
	defer func() {
		for _, p := range partials {
			p.Wipe()
		}
	}()
	for _, holder := range quorum {
		partial, err := g.ComputePartial(quorum, holder)
		if err != nil {
			return err
		}
		partials = append(partials, partial)
		if combine && len(quorum) > 1 {
			continue
		}
		err = put(partial)
		partial.Wipe()
		if err != nil {
			return err
		}
	}
	if !combine || len(quorum) == 1 {
		return nil
	}
	whole, err := dkek.CombinePartials(&g.sharing.Plan, partials, want)
	if errors.Is(err, dkek.AllZero) {
		return zeroDKEKFailure()
	}
	if err != nil {
		return err
	}
	defer whole.Wipe()
	return put(whole)
}
