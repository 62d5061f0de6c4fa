package operator

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// refill opens a provision for each device that is due.
func (r *rekeyer) refill(ctx context.Context, st api.Status) (procedureState, error) {
	due, waiting, err := dueRefills(st, r.WithoutEscrow)
	state := procedureState{Step: api.RekeyRefill, Waiting: waiting}
	for _, d := range due {
		c, err := r.provision(ctx, d)
		if err != nil {
			return state, err
		}
		state.Ceremonies = append(state.Ceremonies, c)
	}
	return state, err
}

func (r *rekeyer) provision(ctx context.Context, d safety.Device) (api.Ceremony, error) {
	r.say("refilling device %s %s of %s", d.Kind, d.Serial, d.Name)
	r.refilling = append(r.refilling, d.Name)
	return r.ReplaceDevice(ctx, api.ReplaceRequest{Node: d.Name, CeremonyTerms: r.Terms})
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
