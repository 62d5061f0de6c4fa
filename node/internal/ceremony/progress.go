package ceremony

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// addStepFunc adds one node's task to the steps of a ceremony.
type addStepFunc func(id dkek.NodeID, what string, done bool)

// listSteps lists what each node has to do, and whether it has done it.
func (c *Manager) listSteps(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) (steps []Step) {
	if list := kindSpecs[open.Kind].listSteps; list != nil {
		list(view, row, open, func(id dkek.NodeID, what string, done bool) {
			steps = append(steps, Step{Node: id, Name: c.memberNameOrID(view, id), What: what, Done: done})
		})
	}
	return steps
}

// progressUnderWay is the step of a ceremony about whose progress nothing is recorded.
const progressUnderWay = "under way"

// Progress says how far an approved ceremony is, by what is recorded.
func Progress(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) *api.Progress {
	if progress := kindSpecs[open.Kind].progress; progress != nil {
		return progress(view, row, open)
	}
	return &api.Progress{Step: progressUnderWay}
}

func fixedProgress(step string) func(*fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) *api.Progress {
	return func(*fsm.View, *fsm.Ceremony, *fsm.CeremonyRequest) *api.Progress { return &api.Progress{Step: step} }
}

// DealtSharing returns the sharing that a create or reshare deals, or nil.
func DealtSharing(view *fsm.View, open *fsm.CeremonyRequest) *fsm.SharingRow {
	if open.Plan == nil {
		return nil
	}
	s, _ := view.Sharing(open.Plan.Epoch, open.Plan.Attempt)
	return s
}

func sharingSteps(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest, add addStepFunc) {
	sharing := DealtSharing(view, open)
	if sharing == nil {
		return
	}
	for _, d := range open.Plan.Dealers {
		dealt := slices.ContainsFunc(sharing.Dealings, func(x dkek.Dealing) bool { return x.Dealer == d.Node })
		add(d.Node, "deal", dealt)
	}
	for _, h := range open.Plan.Holders {
		add(h.Node, "hold", slices.Contains(sharing.Acked, h.Node))
	}
	for _, h := range open.Plan.Holders {
		if assignedProofQuorum(open.Plan, h.Node) != nil {
			add(h.Node, "prove", hasReportFrom(row.Reports, h.Node))
		}
	}
}

func sharingProgress(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) *api.Progress {
	switch s := DealtSharing(view, open); {
	case s == nil:
		return &api.Progress{Step: progressUnderWay}
	case len(s.Dealings) < len(s.Plan.Dealers):
		return &api.Progress{Step: "dealing", Done: len(s.Dealings), Total: len(s.Plan.Dealers)}
	case len(s.Acked) < len(s.Plan.Holders):
		return &api.Progress{Step: "storing shares", Done: len(s.Acked), Total: len(s.Plan.Holders)}
	}
	return &api.Progress{Step: "proving in devices", Done: len(row.Reports), Total: len(open.Recipients)}
}

func provisionSteps(_ *fsm.View, row *fsm.Ceremony, _ *fsm.CeremonyRequest, add addStepFunc) {
	for _, id := range row.Recipients {
		add(id, "prove", hasReportFrom(row.Reports, id))
	}
}

func provisionProgress(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) *api.Progress {
	source, ok := view.Sharing(open.Source.Epoch, open.Source.Attempt)
	if !ok {
		return &api.Progress{Step: progressUnderWay}
	}
	if done := len(row.Releases); done < source.Plan.Threshold {
		return &api.Progress{Step: "gathering shares", Done: done, Total: source.Plan.Threshold}
	}
	total := 1
	if source.Status == fsm.SharingStaged || len(row.Reports) > 1 { // a drill of new shares, which may put them in force
		total = len(dkek.ProofQuorums(&source.Plan))
	}
	return &api.Progress{Step: "proving in the device", Done: len(row.Reports), Total: total}
}

func escrowSteps(_ *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest, add addStepFunc) {
	for _, d := range open.Escrow.Plan.Dealers {
		_, dealt := row.DealtBy(d.Node)
		add(d.Node, "deal", dealt)
	}
	for _, p := range open.Escrow.People {
		add(p.Writer, "write "+p.Name, row.FileFor(p.Name) != dkek.Hash{})
	}
}

func escrowProgress(_ *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) *api.Progress {
	if dealers := len(open.Escrow.Plan.Dealers); len(row.Dealings) < dealers {
		return &api.Progress{Step: "dealing", Done: len(row.Dealings), Total: dealers}
	}
	return &api.Progress{Step: "writing people's files", Done: len(row.Files), Total: len(open.Escrow.People)}
}

func dkekExportSteps(_ *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest, add addStepFunc) {
	for _, id := range open.Quorum {
		add(id, "write", row.Written()[id])
	}
}

func dkekExportProgress(_ *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) *api.Progress {
	return &api.Progress{Step: "writing share files", Done: len(row.Files), Total: len(open.Quorum)}
}

func keyImportSteps(view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest, add addStepFunc) {
	add(row.Recipients[0], "import", len(view.ImportsLeft(open.Import)) == 0)
}

func keyImportProgress(view *fsm.View, _ *fsm.Ceremony, open *fsm.CeremonyRequest) *api.Progress {
	total := len(open.Import.Keys)
	return &api.Progress{Step: "importing keys", Done: total - len(view.ImportsLeft(open.Import)), Total: total}
}

func keyOperationProgress(_ *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) *api.Progress {
	return &api.Progress{Step: "waiting to be used", Done: len(row.Used), Total: open.Use.Uses()}
}

func rewrapSteps(_ *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest, add addStepFunc) {
	add(open.Rewrap.Writer, "rewrap", hasReportFrom(row.Reports, open.Rewrap.Writer))
	for _, id := range row.Recipients {
		if id != open.Rewrap.Writer {
			add(id, "check", hasReportFrom(row.Reports, id))
		}
	}
}

func rewrapProgress(view *fsm.View, row *fsm.Ceremony, _ *fsm.CeremonyRequest) *api.Progress {
	counts := view.RekeyCounts()
	switch {
	case len(row.Reports) > 0:
		return &api.Progress{Step: "checking the keys"}
	case counts.FormerBlobs == 0:
		return &api.Progress{Step: "gathering shares"}
	}
	done := counts.FormerBlobs
	return &api.Progress{Step: "rewrapping keys", Done: done, Total: done + counts.NotRewrapped}
}
