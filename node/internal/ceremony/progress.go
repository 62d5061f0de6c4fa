package ceremony

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file derives two descriptions of a ceremony's progress from the replicated state: a list of
// each node's tasks (see [Step]), and a summary that names the current phase. [kindSpecs] assigns
// the functions that compute them to the kinds of ceremony.
// In all of them, row is the ceremony's record in the replicated state, and req is its parsed request.
//
// A recipient is a node that receives shares or keys in a ceremony. Several kinds measure their progress in
// reports. A report is a recipient's signed statement of the check value that it obtained from a quorum of
// shares. Here a quorum is as many shares as the threshold.
//
// A create is the ceremony that gives the cluster its first DKEK. A rewrap is the ceremony that wraps the
// keys under the new DKEK in a rekey. A dealing is the public record that a dealer has dealt.

// An addStepFunc adds one node's task to a list of steps. Its arguments become the fields of a [Step].
type addStepFunc func(id dkek.NodeID, task string, done bool)

// listSteps returns the tasks that the nodes have to perform in a ceremony, and whether each is done.
func (m *Manager) listSteps(view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) (steps []Step) {
	if list := kindSpecs[req.Kind].listSteps; list != nil {
		list(view, row, req, func(id dkek.NodeID, task string, done bool) {
			steps = append(steps, Step{Node: id, Name: m.memberNameOrID(view, id), What: task, Done: done})
		})
	}
	return steps
}

// progressUnderWay is the phase that is shown if the state has no details of a ceremony's progress.
const progressUnderWay = "under way"

// Progress summarises how far an approved ceremony has got. req is the parsed request of row.
func Progress(view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) *api.Progress {
	if progress := kindSpecs[req.Kind].progress; progress != nil {
		return progress(view, row, req)
	}
	return &api.Progress{Step: progressUnderWay}
}

// fixedProgress returns a progress function that always reports the given phase.
func fixedProgress(phase string) func(*fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) *api.Progress {
	return func(*fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) *api.Progress {
		return &api.Progress{Step: phase}
	}
}

// DealtSharing returns the new sharing that a create or reshare deals. It returns nil for other
// kinds of ceremony, and if view no longer contains the sharing.
func DealtSharing(view *fsm.View, req *fsm.CeremonyRequest) *fsm.SharingRow {
	if req.Plan == nil {
		return nil
	}
	sharing, _ := view.Sharing(req.Plan.Epoch, req.Plan.Attempt)
	return sharing
}

// createOrReshareSteps lists the tasks of a create or reshare. Each dealer deals, and then each holder
// stores its share and proves a quorum of the new shares in a device.
func createOrReshareSteps(view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest, add addStepFunc) {
	sharing := DealtSharing(view, req)
	if sharing == nil {
		return
	}
	for _, dealer := range req.Plan.Dealers {
		add(dealer.Node, "deal", hasDealingFrom(sharing, dealer.Node))
	}
	for _, holder := range req.Plan.Holders {
		add(holder.Node, "hold", slices.Contains(sharing.Acked, holder.Node)) // it has acknowledged its share
	}
	for _, holder := range req.Plan.Holders {
		if assignedProofQuorum(req.Plan, holder.Node) != nil {
			add(holder.Node, "prove", HasReportFrom(row.Reports, holder.Node))
		}
	}
}

// createOrReshareProgress summarises a create or reshare.
func createOrReshareProgress(view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) *api.Progress {
	switch sharing := DealtSharing(view, req); {
	case sharing == nil:
		return &api.Progress{Step: progressUnderWay}
	case len(sharing.Dealings) < len(sharing.Plan.Dealers):
		return &api.Progress{Step: "dealing", Done: len(sharing.Dealings), Total: len(sharing.Plan.Dealers)}
	case len(sharing.Acked) < len(sharing.Plan.Holders):
		return &api.Progress{Step: "storing shares", Done: len(sharing.Acked), Total: len(sharing.Plan.Holders)}
	}
	return &api.Progress{Step: "proving in devices", Done: len(row.Reports), Total: len(req.Recipients)}
}

// provisionSteps lists the task of the single recipient in a provision or drill.
func provisionSteps(_ *fsm.View, row *fsm.Ceremony, _ *fsm.CeremonyRequest, add addStepFunc) {
	for _, id := range row.Recipients {
		add(id, "prove", HasReportFrom(row.Reports, id))
	}
}

// provisionProgress summarises a provision or drill. In both, the holders of the sharing req.Source release
// (send) their shares to one recipient, which loads them into a device. A provision does so to give the device
// the DKEK, and a drill only to test the shares.
func provisionProgress(view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) *api.Progress {
	source, ok := view.Sharing(req.Source.Epoch, req.Source.Attempt)
	if !ok {
		return &api.Progress{Step: progressUnderWay}
	}
	gathered := len(row.Releases)
	if hasOwnShare(view, &source.Plan, row.Recipients[0]) {
		gathered++ // the recipient uses its own share without a release
	}
	if gathered < source.Plan.Threshold {
		return &api.Progress{Step: "gathering shares", Done: gathered, Total: source.Plan.Threshold}
	}

	// Normally one report is expected. A drill of a staged sharing (one that is not current yet) instead
	// reports on each of ProofQuorums, a list of quorums that together cover all holders.
	//
	// The sharing can become current during such a drill, and is then no longer staged. The drill can still
	// be recognised if it has more than one report.
	total := 1
	if source.Status == fsm.SharingStaged || len(row.Reports) > 1 {
		total = len(dkek.ProofQuorums(&source.Plan))
	}
	return &api.Progress{Step: "proving in the device", Done: len(row.Reports), Total: total}
}

// hasOwnShare reports whether a member is a holder in plan, and has not reported its share as lost.
func hasOwnShare(view *fsm.View, plan *dkek.Plan, id dkek.NodeID) bool {
	member, ok := view.Member(id)
	return ok && plan.HolderIndex(id) >= 0 && !member.LostShareOf(plan)
}

// escrowSteps lists the tasks of an escrow, which deals shares of the DKEK to people outside the cluster.
// Each dealer deals, and then each person's file is written by the node that is assigned to that person.
func escrowSteps(_ *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest, add addStepFunc) {
	for _, dealer := range req.Escrow.Plan.Dealers {
		_, hasDealt := row.DealtBy(dealer.Node)
		add(dealer.Node, "deal", hasDealt)
	}
	for _, person := range req.Escrow.People {
		isWritten := row.FileFor(person.Name) != dkek.Hash{}
		add(person.Writer, "write "+person.Name, isWritten)
	}
}

// escrowProgress summarises an escrow.
func escrowProgress(_ *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) *api.Progress {
	if dealers := len(req.Escrow.Plan.Dealers); len(row.Dealings) < dealers {
		return &api.Progress{Step: "dealing", Done: len(row.Dealings), Total: dealers}
	}
	return &api.Progress{Step: "writing people's files", Done: len(row.Files), Total: len(req.Escrow.People)}
}

// dkekExportSteps lists the tasks of an export of the DKEK. Each holder in the quorum writes a share
// file.
func dkekExportSteps(_ *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest, add addStepFunc) {
	for _, id := range req.Quorum {
		add(id, "write", row.Written()[id])
	}
}

// dkekExportProgress summarises an export of the DKEK.
func dkekExportProgress(_ *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) *api.Progress {
	return &api.Progress{Step: "writing share files", Done: len(row.Files), Total: len(req.Quorum)}
}

// keyImportSteps lists the task of the single recipient in a key import.
func keyImportSteps(view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest, add addStepFunc) {
	add(row.Recipients[0], "import", len(view.ImportsLeft(req.Import)) == 0)
}

// keyImportProgress summarises a key import.
func keyImportProgress(view *fsm.View, _ *fsm.Ceremony, req *fsm.CeremonyRequest) *api.Progress {
	total := len(req.Import.Keys)
	return &api.Progress{Step: "importing keys", Done: total - len(view.ImportsLeft(req.Import)), Total: total}
}

// keyOperationProgress reports how many of the key operations that a ceremony permits have been used
// up.
func keyOperationProgress(_ *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) *api.Progress {
	return &api.Progress{Step: "waiting to be used", Done: len(row.Used), Total: req.Use.Uses()}
}

// rewrapSteps lists the tasks of a rewrap. One recipient, the writer, wraps the keys under the new DKEK.
// The other recipient, if there is one, checks the results. Each commits a report when it has finished.
func rewrapSteps(_ *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest, add addStepFunc) {
	add(req.Rewrap.Writer, "rewrap", HasReportFrom(row.Reports, req.Rewrap.Writer))
	for _, id := range row.Recipients {
		if id != req.Rewrap.Writer {
			add(id, "check", HasReportFrom(row.Reports, id))
		}
	}
}

// rewrapProgress summarises a rewrap.
func rewrapProgress(view *fsm.View, row *fsm.Ceremony, _ *fsm.CeremonyRequest) *api.Progress {
	counts := view.RekeyCounts()
	rewrapped := counts.FormerBlobs // key versions with blobs under both the new and an earlier DKEK
	switch {
	case len(row.Reports) > 0: // the writer has finished
		return &api.Progress{Step: "checking the keys"}
	case rewrapped == 0:
		return &api.Progress{Step: "gathering shares"}
	}
	return &api.Progress{Step: "rewrapping keys", Done: rewrapped, Total: rewrapped + counts.NotRewrapped}
}
