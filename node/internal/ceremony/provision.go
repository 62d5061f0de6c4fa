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

// This file carries out provisions and drills. In both, a single recipient gathers the shares of a
// quorum (as many holders as the threshold) and combines them in a device. It then commits a
// report, a signed statement of the check value that it obtained, and closes the ceremony. A
// provision loads the DKEK into the recipient's own device. A drill only tests the shares and some
// keys, in a scratch device that is erased afterwards.
//
// A [runner] performs this work in steps. Each step derives what is left to do from row, the ceremony's
// record in the replicated state. A step that fails is retried, unless its error is an [approval.AbortError],
// which makes the ceremony fail.

// stepProvisionOrDrill is the [stepFunc] of an approved provision or drill.
func (r *runner) stepProvisionOrDrill(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest,
) error {
	if !slices.Contains(row.Recipients, r.node.ID()) {
		r.setActivity("waiting for the node that receives the shares")
		return nil
	}
	sharingRow, ok := view.Sharing(req.Source.Epoch, req.Source.Attempt)
	if !ok || sharingRow.Hash != req.Source.Hash {
		return &approval.AbortError{Detail: "the sharing that it names is gone"}
	}
	verified, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err != nil {
		return err
	}

	if row.Kind == fsm.CeremonyDrill {
		return r.runDrill(ctx, view, verified, sharingRow)
	}
	if !r.hasReported(row) {
		return r.provisionOwnDevice(ctx, view, verified, row, sharingRow)
	}
	r.wipeSecrets()
	return r.closeCeremony(ctx, fsm.OutcomeSuccess, r.describeRejectedShares())
}

// describeRejectedShares names the holders whose shares this node rejected as invalid, with the reasons.
// The text becomes the detail of the ceremony's outcome. It is "" if no share was rejected.
func (r *runner) describeRejectedShares() string {
	if len(r.rejectedShares) == 0 {
		return ""
	}
	return "refused: " + strings.Join(r.rejectedShares, "; ")
}

// provisionOwnDevice loads the DKEK into this node's device, checks that the device can restore a
// key (if there is any that it could load), and commits a report.
func (r *runner) provisionOwnDevice(
	ctx context.Context, view *fsm.View, verified *approval.VerifiedCeremony,
	row *fsm.Ceremony, sharingRow *fsm.SharingRow,
) error {
	sharing := sharingRow.Sharing()
	var (
		quorum []dkek.NodeID
		kcv    dkek.KCV
		err    error
	)
	if r.isAlreadyProvisioned(ctx, row, verified.Request) {
		// The device has the DKEK already. An earlier step may have loaded it, and then failed or crashed
		// before it could report. Read from disk whose shares that step used.
		kcv = verified.Request.Source.KCV
		quorum, err = r.manager.loadProvisionQuorum(r.id, &sharing.Plan)
	} else {
		quorum, kcv, err = r.gatherAndLoadDKEK(ctx, view, verified, &sharing)
	}
	if err != nil {
		return err
	}

	info, err := r.manager.device.Info(ctx)
	if err != nil {
		return err
	}
	r.setActivity("testing the device")
	if err := r.manager.device.ProveAnyKey(ctx); err != nil {
		return fmt.Errorf("node: the device reports the correct key check value, but cannot restore any key: %w", err)
	}
	// Update the device's status in the replicated state. Otherwise a key import or a rekey that
	// follows at once would treat the device as blank.
	if err := r.manager.device.ReportIfChanged(ctx); err != nil {
		return err
	}
	return r.commitReport(ctx, sharingRow, quorum, kcv, info, false /* isScratch */)
}

// gatherAndLoadDKEK checks this node's device, gathers any quorum of sharing, and loads the DKEK
// into the device. It returns the quorum and the resulting check value.
func (r *runner) gatherAndLoadDKEK(
	ctx context.Context, view *fsm.View, verified *approval.VerifiedCeremony, sharing *dkek.Sharing,
) ([]dkek.NodeID, dkek.KCV, error) {
	if err := r.checkMayProvision(ctx, verified.Request); err != nil {
		return nil, dkek.KCV{}, err
	}
	quorum, err := r.gatherShares(ctx, view, verified, sharing, nil /* any quorum */)
	if err != nil {
		return nil, dkek.KCV{}, err
	}
	if err := r.node.Failpoint(ctx, "gathered"); err != nil {
		return nil, dkek.KCV{}, err
	}
	kcv, err := r.loadDKEKIntoDevice(ctx, verified.Request, quorum)
	return quorum, kcv, err
}

// provisionRecordFile is the name of the file in the node's data directory that holds a
// [provisionRecord], as deterministic CBOR.
const provisionRecordFile = "filling"

// A provisionRecord states whose shares this node most recently began to load into its device.
//
// The node's report must name that quorum, even if the node restarts between loading and reporting.
// The releases in the replicated state do not identify it: a released share may have been rejected,
// and the node's own share is used without a release.
type provisionRecord struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Quorum   []dkek.NodeID  `cbor:"2,keyasint"` // sorted by ID
}

// saveProvisionRecord persists the quorum whose shares are about to be loaded into the device. It
// must be called before the device has the DKEK of those shares, so that a DKEK from another
// source is not attributed to the quorum.
func (r *runner) saveProvisionRecord(quorum []dkek.NodeID) error {
	content, err := local.WireEncoder.Marshal(provisionRecord{Ceremony: r.id, Quorum: quorum})
	if err != nil {
		return fmt.Errorf("node: %s: %w", provisionRecordFile, err)
	}
	if err := r.node.Files().Write(provisionRecordFile, content); err != nil {
		return fmt.Errorf("node: %s: %w", provisionRecordFile, err)
	}
	return nil
}

func (m *Manager) readProvisionRecord() (record provisionRecord, err error) {
	content, err := m.node.Files().Read(provisionRecordFile)
	if err != nil {
		return record, err
	}
	err = local.WireDecoder.Unmarshal(content, &record)
	return record, err
}

// loadProvisionQuorum returns the quorum that [runner.saveProvisionRecord] persisted in the given
// ceremony. If there is no valid record for that ceremony, it returns an [approval.AbortError]: the
// device may have got its DKEK in another way, and then proves nothing about the shares.
func (m *Manager) loadProvisionQuorum(id fsm.CeremonyID, plan *dkek.Plan) ([]dkek.NodeID, error) {
	record, err := m.readProvisionRecord()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.node.Logger().Warn("ceremony: cannot read the record of which shares were used to provision the device, "+
			"so the ceremony will fail, although the device has the DKEK; its result states what to do next",
			"file", provisionRecordFile, "reason", err)
	}
	if err != nil || record.Ceremony != id || len(record.Quorum) != plan.Threshold {
		return nil, &approval.AbortError{Detail: "the device has the DKEK, and not from shares of this ceremony: " +
			"reshare if the holders are to change, or wipe the device to have it filled again"}
	}
	return record.Quorum, nil
}

// runDrill performs the tests of a drill, unless an earlier step has completed them, and closes the
// ceremony.
//
// A reshare leaves its new sharing staged if a holder has no scratch device in which to prove it. A
// successful drill can then make that sharing current, after which the old shares are erased. Such a drill
// therefore stays open until enough holders confirm that they can read their new shares.
func (r *runner) runDrill(
	ctx context.Context, view *fsm.View, verified *approval.VerifiedCeremony, sharingRow *fsm.SharingRow,
) error {
	if r.drillResult == nil {
		summary, err := r.proveDrillQuorums(ctx, view, verified, sharingRow)
		if err != nil {
			return err
		}
		r.wipeSecrets()
		r.drillResult = &summary
	}
	if sharingRow.Status == fsm.SharingStaged {
		return r.succeedIfHoldersAvailable(ctx, view, sharingRow, *r.drillResult)
	}
	return r.closeCeremony(ctx, fsm.OutcomeSuccess, *r.drillResult)
}

// proveDrillQuorums tests a sharing and a sample of the keys in the scratch device, and commits a
// report for each quorum that it tests. It returns a summary of the sample's results.
//
// The current sharing is tested with any one quorum, and the drill fails if the device rejects a key of
// the sample.
//
// A staged sharing, which is not current yet, is tested with each of its [dkek.ProofQuorums]. Together
// these show that every quorum yields the same DKEK. A rejected key of the sample is then only listed in
// the summary, because otherwise one member could block the sharing by committing a bogus key. The other
// key tests can still make the drill fail.
func (r *runner) proveDrillQuorums(
	ctx context.Context, view *fsm.View, verified *approval.VerifiedCeremony, sharingRow *fsm.SharingRow,
) (summary string, err error) {
	sharing := sharingRow.Sharing()
	staged := sharingRow.Status == fsm.SharingStaged
	var anyQuorum []dkek.NodeID // nil lets gatherShares choose the holders
	quorums := [][]dkek.NodeID{anyQuorum}
	if staged {
		quorums = dkek.ProofQuorums(&sharing.Plan)
	}

	for i, required := range quorums {
		if staged && i < r.scratch.provenQuorums {
			continue // otherwise every step would erase the device while a later quorum's holder is down
		}
		if r.provesInMemory(verified.Request) {
			if err := r.proveInMemory(ctx, view, verified, sharingRow, required); err != nil {
				return "", err
			}
			summary, r.scratch.provenQuorums = "the new shares were checked in memory, so no key was restored", i+1
			continue
		}
		if err := r.checkScratchDevice(ctx, verified.Request); err != nil {
			return "", err
		}
		quorum, err := r.gatherShares(ctx, view, verified, &sharing, required)
		if err != nil {
			return "", err
		}
		if err := r.node.Failpoint(ctx, "gathered"); err != nil {
			return "", err
		}

		var tests []keyTest
		if staged {
			// The sharing may have been dealt from share files, parts of the DKEK that people store outside
			// the cluster. Those people could have entered a different DKEK with the same check value, so
			// require that some key can be restored.
			tests = append(tests, restoreAnyKey)
		}
		if i == 0 {
			// If the sharing is the last step of a rekey, its proof lets the holders erase their shares
			// of the former DKEK. The first report may already complete that proof. So test with the
			// first quorum that the keys no longer need the former DKEK.
			retirementTests, err := r.retirementKeyTests(view, sharingRow)
			if err != nil {
				return "", err
			}
			tests = append(tests, retirementTests...)
		}
		// The sample is tested only once. It comes last, so its summary is the one that is returned.
		if i == len(quorums)-1 {
			requireAll := !staged
			tests = append(tests, sampleKeyTest(max(1, verified.Request.Sample), requireAll))
		}

		summary, err = r.proveInScratchDevice(ctx, verified.Request, sharingRow, quorum, tests...)
		if err != nil {
			return "", err
		}
		r.scratch.provenQuorums = i + 1
	}
	return summary, nil
}

// stepAfterClose is the step for a closed ceremony of any kind. It wipes the ceremony's secrets,
// and reports whether the runner can exit.
//
// A provision may have announced a successor, a reshare that its approvals also cover. The leader
// opens that reshare. The runners on the other nodes stay until it has, in case they become the
// leader.
func (r *runner) stepAfterClose(ctx context.Context, view *fsm.View, row *fsm.Ceremony) (done bool, err error) {
	r.wipeSecrets()
	if !r.manager.isSuccessorDue(view, row) {
		return true, nil
	}
	if !r.node.IsLeader() {
		return false, nil
	}

	req, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return true, nil // unreachable: isSuccessorDue has parsed the same bytes
	}
	options := Options{Purpose: "successor of a provision", Threshold: req.Successor.Threshold}
	for _, holder := range req.Successor.Holders {
		options.Holders = append(options.Holders, holder.Node)
	}
	parent := &fsm.Cite{Ceremony: row.ID, Hash: row.Hash} // the reshare inherits this provision's approvals
	_, err = r.manager.OpenReshareWithParent(ctx, options, parent)
	return false, err
}

// isSuccessorDue reports whether row is a successful provision whose successor has not been opened
// yet, and still can be. That requires that the provision has not expired, that the successor's
// holders are all still members, and that the sharing that the provision used is the current one.
func (m *Manager) isSuccessorDue(view *fsm.View, row *fsm.Ceremony) bool {
	if row.Kind != fsm.CeremonyProvision || row.Outcome != fsm.OutcomeSuccess {
		return false
	}
	if max(view.Time(), m.node.Now().UnixMilli()) >= row.Expires {
		return false
	}
	req, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil || req.Successor == nil || !local.AllHoldersAreMembers(view, req.Successor.Holders) {
		return false
	}
	if current, ok := view.ProvenSharing(); !ok || current.Ref() != req.Source {
		return false
	}
	return view.Successor(row.ID) == nil
}
