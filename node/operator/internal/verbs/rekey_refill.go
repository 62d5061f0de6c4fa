package verbs

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// refill opens a provision for each device that is due.
func (r *rekeyer) refill(ctx context.Context, st api.Status) (State, error) {
	due, waiting, err := verify.DueRefills(st, r.WithoutEscrow)
	state := State{Step: api.RekeyRefill, Waiting: waiting}
	for _, d := range due {
		c, err := r.provision(ctx, st, d)
		if err != nil {
			return state, err
		}
		state.Ceremonies = append(state.Ceremonies, c)
	}
	return state, err
}

func (r *rekeyer) provision(ctx context.Context, st api.Status, d safety.Device) (api.Ceremony, error) {
	r.Say("refilling device %s %s of %s", d.Kind, d.Serial, d.Name)
	r.refilling = append(r.refilling, d.Name)
	q := api.ReplaceRequest{Node: d.Name, AcceptOutage: r.outageField(st), CeremonyTerms: r.Terms}
	return r.ReplaceDevice(ctx, q)
}

// unreported names a member that has yet to report the new DKEK in its refilled device.
func (r *rekeyer) unreported(st api.Status) (string, error) {
	for _, name := range r.refilling {
		if slices.Contains(st.DKEK.Rekey.NotRefilled, name) {
			return "waiting for the report of " + name, nil
		}
	}
	return "", nil
}
