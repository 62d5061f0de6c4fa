package ceremony

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// stepProvisionOrDrill runs a provision or a drill: the one recipient gathers t shares, combines them in a
// device, and closes.
func (r *runner) stepProvisionOrDrill(ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
	if !slices.Contains(row.Recipients, r.node.ID()) {
		r.setActivity("waiting for the recipient")
		return nil
	}
	state, ok := view.Sharing(open.Source.Epoch, open.Source.Attempt)
	if !ok || state.Hash != open.Source.Hash {
		return &approval.AbortError{Detail: "the sharing that it names is gone"}
	}
	a, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err != nil {
		return err
	}
	if row.Kind == fsm.CeremonyDrill {
		return r.runDrill(ctx, view, a, row, state)
	}
	if !r.hasReported(row) {
		return r.provisionOwnDevice(ctx, view, a, row, state)
	}
	r.wipeSecrets()
	return r.closeCeremony(ctx, fsm.OutcomeSuccess, r.describeRejectedShares())
}

// describeRejectedShares names the holders whose shares were refused.
func (r *runner) describeRejectedShares() string {
	if len(r.rejectedShares) == 0 {
		return ""
	}
	return "refused: " + strings.Join(r.rejectedShares, "; ")
}

// provisionOwnDevice puts the DKEK into this node's device. If it is there already, an earlier
// process stopped after it had imported the last share.
func (r *runner) provisionOwnDevice(ctx context.Context, view *fsm.View, a *approval.VerifiedCeremony, row *fsm.Ceremony, state *fsm.SharingRow) error {
	sharing, kcv := state.Sharing(), a.Request.Source.KCV
	var quorum []dkek.NodeID
	var err error
	if r.isAlreadyProvisioned(ctx, row, a.Request) {
		quorum, err = r.manager.loadProvisionQuorum(r.id, &sharing.Plan)
	} else if err = r.checkMayProvision(ctx, a.Request); err != nil {
		return err
	} else if quorum, err = r.gatherShares(ctx, view, a, &sharing, nil); err == nil {
		if err = r.node.Failpoint(ctx, "gathered"); err == nil {
			kcv, err = r.loadDKEKIntoDevice(ctx, a.Request, quorum)
		}
	}
	if err != nil {
		return err
	}
	info, err := r.manager.device.Info(ctx)
	if err != nil {
		return err
	}
	r.setActivity("proving the device")
	if err := r.manager.device.ProveAnyKey(ctx); err != nil {
		return fmt.Errorf("node: the device gave the right check value and no key comes back in it: %w", err)
	}
	if err := r.manager.device.ReportIfChanged(ctx); err != nil { // otherwise a key import or a rekey would take the device for blank
		return err
	}
	return r.commitReport(ctx, state, quorum, kcv, info, false)
}

// provisionRecordFile says, as deterministic CBOR, whose shares last filled this node's device. A
// report needs this, even if the process that filled the device is gone. Releases do not show
// it: one may have been refused, and the node's own share needs none.
const provisionRecordFile = "filling"

type provisionRecord struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Quorum   []dkek.NodeID  `cbor:"2,keyasint"` // ascending
}

// saveProvisionRecord records whose shares will fill the device. The device is blank or has the former DKEK
// at this time, so a DKEK from elsewhere is not taken for theirs.
func (r *runner) saveProvisionRecord(quorum []dkek.NodeID) error {
	content, err := local.WireEncoder.Marshal(provisionRecord{Ceremony: r.id, Quorum: quorum})
	if err == nil {
		err = r.node.Files().Write(provisionRecordFile, content)
	}
	if err != nil {
		return fmt.Errorf("node: %s: %w", provisionRecordFile, err)
	}
	return nil
}

// loadProvisionQuorum returns the quorum that filled the device in this ceremony before a restart. A
// device that got the DKEK in another way proves nothing about these shares.
func (c *Manager) loadProvisionQuorum(id fsm.CeremonyID, plan *dkek.Plan) ([]dkek.NodeID, error) {
	content, err := c.node.Files().Read(provisionRecordFile)
	var f provisionRecord
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &f)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		c.node.Logger().Warn("ceremony: the record of whose shares filled the device cannot be read", "file", provisionRecordFile, "reason", err)
	}
	if err != nil || f.Ceremony != id || len(f.Quorum) != plan.Threshold {
		return nil, &approval.AbortError{Detail: "the device has the DKEK, and not from shares of this ceremony: " +
			"reshare if the holders are to change, or wipe the device to have it filled again"}
	}
	return f.Quorum, nil
}

// runDrill proves a sharing and a sample of keys in a scratch device: the sharing in force by one
// quorum, a staged one by all of its proof quorums. For a staged sharing each device must also
// restore a key before it is reported, since the shares may have been typed in. Other keys that
// are not restored are only named in the outcome then, but end a drill of the sharing in force
// as failed.
func (r *runner) runDrill(ctx context.Context, view *fsm.View, a *approval.VerifiedCeremony, row *fsm.Ceremony, state *fsm.SharingRow) error {
	sharing := state.Sharing()
	quorums, staged := [][]dkek.NodeID{nil}, state.Status == fsm.SharingStaged
	if staged {
		quorums = dkek.ProofQuorums(&sharing.Plan)
	}
	if r.drillResult != nil && staged {
		return r.succeedIfHoldersAvailable(ctx, view, state, *r.drillResult)
	}
	if r.drillResult != nil {
		return r.closeCeremony(ctx, fsm.OutcomeSuccess, *r.drillResult)
	}
	var text string
	for i, wanted := range quorums {
		if err := r.manager.scratch.checkMayProvision(ctx, a.Request); err != nil {
			return err
		}
		quorum, err := r.gatherShares(ctx, view, a, &sharing, wanted)
		if err != nil {
			return err
		}
		if err := r.node.Failpoint(ctx, "gathered"); err != nil {
			return err
		}
		var trials []keyTest
		if staged {
			trials = append(trials, restoreAnyKey)
		}
		if i == 0 { // the first report may already complete the proof
			retire, err := r.retirementKeyTests(view, state)
			if err != nil {
				return err
			}
			trials = append(trials, retire...)
		}
		if i == len(quorums)-1 {
			trials = append(trials, sampleKeyTest(max(1, a.Request.Sample), !staged))
		}
		if text, err = r.proveInScratchDevice(ctx, a.Request, state, quorum, trials...); err != nil {
			return err
		}
	}
	r.wipeSecrets()
	r.drillResult = &text
	return r.runDrill(ctx, view, a, row, state)
}

// stepAfterClose does what follows from a ceremony that has ended: the leader opens the reshare that a
// provision named.
func (r *runner) stepAfterClose(ctx context.Context, view *fsm.View, row *fsm.Ceremony) (over bool, err error) {
	r.wipeSecrets()
	if !r.manager.isSuccessorDue(view, row) {
		return true, nil
	}
	if !r.node.IsLeader() {
		return false, nil
	}
	open, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return true, nil
	}
	options := Options{
		Purpose: "successor of a provision", Threshold: open.Successor.Threshold,
	}
	for _, h := range open.Successor.Holders {
		options.Holders = append(options.Holders, h.Node)
	}
	_, err = r.manager.OpenReshareWithParent(ctx, options, &fsm.Cite{Ceremony: row.ID, Hash: row.Hash})
	return false, err
}

// isSuccessorDue reports whether a provision succeeded, and the reshare that it named is not open
// yet.
func (c *Manager) isSuccessorDue(view *fsm.View, row *fsm.Ceremony) bool {
	if row.Kind != fsm.CeremonyProvision || row.Outcome != fsm.OutcomeSuccess || max(view.Time(), c.node.Now().UnixMilli()) >= row.Expires {
		return false
	}
	open, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil || open.Successor == nil || !local.AllHoldersAreMembers(view, open.Successor.Holders) {
		return false
	}
	if proven, ok := view.ProvenSharing(); !ok || proven.Ref() != open.Source {
		return false
	}
	return view.Successor(row.ID) == nil
}
