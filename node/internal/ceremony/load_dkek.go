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

// fill initialises this node's device and imports the partials of the gathered quorum, one at a
// time. If anything fails, all of it is done again.
func (r *runner) fill(ctx context.Context, open *fsm.CeremonyRequest, quorum []dkek.NodeID) (dkek.KCV, error) {
	r.say("initialising the device")
	if err := r.isTarget(ctx, open); err != nil {
		return dkek.KCV{}, err
	}
	if r.all.device.StaysAsItIs(ctx, importedKCV(open)) { // its own check value would prove nothing about the shares
		var kcv dkek.KCV
		err := importQuorum(r.gathered, quorum, true, dkek.KCV{}, func(whole *dkek.Secret) error {
			kcv = dkek.KCVOf(whole)
			return nil
		})
		return kcv, err
	}
	// A node that started with a state from before the new DKEK would take its device for another cluster's.
	if r.gathered.sharing.Plan.Former != nil {
		if err := r.all.keepState(); err != nil {
			return dkek.KCV{}, fmt.Errorf("node: the device is not changed before the state is on the disk: %w", err)
		}
	}
	if r.all.device.KeepsKeys(ctx) {
		return open.Source.KCV, r.changeDKEK(ctx, open, quorum)
	}
	if err := r.all.device.MayInitialise(ctx); err != nil {
		return dkek.KCV{}, err
	}
	if err := r.awaitOtherDevices(ctx, open); err != nil { // one may have failed while the shares were gathered
		return dkek.KCV{}, err
	}
	shares := len(quorum)
	if !r.all.device.Capabilities().Combines {
		shares = 1
	}
	entered := r.all.device.EnteredSOPIN()
	defer entered.Wipe()
	label := text.Clip("keycustodian "+r.node.Name(), 32)
	if err := r.all.device.Initialise(ctx, label, shares, func() { r.device.begun = true }); err != nil {
		return dkek.KCV{}, err
	}
	if refillFollows(r.node.View(), open) {
		r.all.device.KeepSOPIN(entered)
	}
	if err := r.noteFilling(quorum); err != nil {
		return dkek.KCV{}, err
	}
	if err := r.node.Failpoint(ctx, "device initialised"); err != nil {
		return dkek.KCV{}, err
	}
	var status hsm.DKEKStatus
	put := func(partial *dkek.Secret) (err error) {
		status, err = r.all.device.ImportShare(ctx, partial)
		return err
	}
	want := r.gathered.sharing.Plan.KCV
	if r.gathered.sharing.Plan.Previous == (dkek.Hash{}) {
		want = dkek.KCV{} // an imported DKEK: compared when the device has it, since a wrong one ends the ceremony
	}
	if err := importQuorum(r.gathered, quorum, shares == 1, want, put); err != nil {
		return dkek.KCV{}, err
	}
	status, err := r.all.device.DKEK(ctx)
	if err != nil {
		return dkek.KCV{}, err
	}
	if status.Shares != shares || status.Missing != 0 {
		return dkek.KCV{}, fmt.Errorf("node: the device counts %d of %d shares missing after all were imported: it is initialised again",
			status.Missing, status.Shares)
	}
	return dkek.KCV(status.KCV), nil
}

// refillFollows reports whether a plan loads a DKEK that is recorded as lost. After a theft, it goes on to replace that.
func refillFollows(view *fsm.View, open *fsm.CeremonyRequest) bool {
	for d := range view.FormerDevices() {
		if d.Lost != "" && d.Exposure(view).KCV == open.Source.KCV {
			return marker.HasStep(open.Reason)
		}
	}
	return false
}

// changeDKEK is fill for a device that keeps its keys.
func (r *runner) changeDKEK(ctx context.Context, open *fsm.CeremonyRequest, quorum []dkek.NodeID) error {
	d := r.all.device
	if err := d.MayLoseDKEK(ctx, hsm.Info{State: hsm.Ready, Serial: d.Serial()}); err != nil {
		return err
	}
	if err := r.noteFilling(quorum); err != nil {
		return err
	}
	return withWhole(r.gathered, quorum, open.Source.KCV, func(whole *dkek.Secret) error {
		if err := r.all.scratch.trySample(ctx, whole); err != nil { // the device itself will load none of the keys that it holds
			return err
		}
		return d.ChangeDKEK(ctx, whole)
	})
}

// withWhole puts a DKEK together in this host's locked memory, and checks its check value. It is there only while use runs.
func withWhole(g *gathering, quorum []dkek.NodeID, want dkek.KCV, use func(*dkek.Secret) error) error {
	return importQuorum(g, quorum, true, want, func(whole *dkek.Secret) error {
		if kcv := dkek.KCVOf(whole); kcv != want { // importQuorum does not compare the share of a single holder
			return &approval.Failure{Detail: fmt.Sprintf("%s%v instead of %v", wrongKCV, kcv, want)}
		}
		return use(whole)
	})
}

// importQuorum gives each partial to put and wipes it. A device that cannot combine partials
// gets the DKEK itself, which is then in this process's memory for a moment. In that case the
// check value must be want; if want is zero, the caller compares it.
func importQuorum(g *gathering, quorum []dkek.NodeID, combine bool, want dkek.KCV, put func(*dkek.Secret) error) error {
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
		return cancelled()
	}
	if err != nil {
		return err
	}
	defer whole.Wipe()
	return put(whole)
}
