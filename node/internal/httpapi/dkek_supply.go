package httpapi

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// This file serves a node with hardware whose share alone would be the DKEK. See package share.

func showDKEKNeeds(ctx context.Context, r *request) (api.DKEKNeeds, error) {
	return r.server.ceremonies.DKEKNeeds(ctx)
}

func receiveSuppliedShare(ctx context.Context, r *request, q *api.DKEKSupplyRequest) (api.Ack, error) {
	err := r.server.ceremonies.SupplyShare(ctx, q)
	if err == nil {
		r.node.Logger().Info("received an escrow share for a withheld or stored DKEK", "operator", r.caller.Name)
	}
	return api.Ack{}, err
}

// addDKEKNeed records in wire whether the approved ceremony req may be waiting for a withheld DKEK.
func (s *Server) addDKEKNeed(wire *api.Ceremony, view *fsm.View, req *fsm.CeremonyRequest) {
	if s.node.SealedErr() == nil && len(s.ceremonies.Shares().MissingDKEKs(view, req)) > 0 {
		wire.NeedsDKEK = true
		wire.Waiting = append(wire.Waiting, api.CeremonyWait{Node: s.node.Name(),
			Why: "it does not store the DKEK: " + hints.For(cause.DKEKWithheld, wire.ID)})
		return
	}

	// Only a holder itself knows whether it withholds the DKEK.
	isOtherHardwareNode := func(h dkek.Holder) bool {
		m, ok := view.Member(h.Node)
		return ok && m.ID != s.node.ID() && m.Device != nil && !devicekind.Named(m.Device.Kind).Software
	}
	mayBeWithheld := func(plan *dkek.Plan) bool {
		return plan != nil && plan.Threshold == 1 && slices.ContainsFunc(plan.Holders, isOtherHardwareNode)
	}
	plans := []*dkek.Plan{req.Plan}
	for row := range view.Sharings() {
		if row.Hash == req.Source.Hash || (req.Rewrap != nil && row.Hash == req.Rewrap.Former.Hash) {
			plans = append(plans, &row.Plan)
		}
	}
	wire.NeedsDKEK = view.CommandVersion() >= share.WithholdSince && safety.UsesDKEK(req.Kind) &&
		slices.ContainsFunc(plans, mayBeWithheld)
}

// storedDKEKWarning warns if this node has hardware, but its disk still has the DKEK.
func storedDKEKWarning(w *warnings, status *api.Status) {
	w.addIf(api.TopicWeakness, status.DKEK.SoleShare == api.SoleShareStored,
		"%s: its disk and seal secret reveal %s, even without the device. %s", status.Node.Name,
		safety.DiskReveals(false /* software */, api.SoleShareStored), hints.For(cause.DKEKOnDisk))
}
