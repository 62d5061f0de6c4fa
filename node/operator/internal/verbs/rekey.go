package verbs

import (
	"cmp"
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Rekey holds the options of a rekey, which replaces the DKEK. A plan runs its steps:
//
//  1. Deal: generate a new DKEK and distribute its shares. Afterwards the old one is called the former DKEK.
//  2. Rewrap: wrap every key under the new DKEK.
//  3. Refill: erase each device and provision it with the new DKEK.
//  4. Drop: wait for the leader to discard the keys that are wrapped under the former DKEK.
//  5. Retire: erase the shares of the former DKEK. This step has its own plan, and its own options in [Retire].
type Rekey struct {
	Before        string            // the path of the backup that precedes the rekey
	Hosts         api.RekeyHosts    // the members that rewrap the keys
	EscrowFollows bool              // the plan creates an escrow of the new DKEK
	AcceptOutage  bool              // erase a device even if no other device serves its keys in the meantime
	Terms         api.CeremonyTerms // apply to each ceremony
}

// rekeyer checks a [Rekey], and opens its ceremonies.
type rekeyer struct {
	Rekey
	*Verbs
}

// CheckRekey returns what would block a rekey with these options.
func (v *Verbs) CheckRekey(ctx context.Context, p Rekey) (api.RekeyCheck, error) {
	r := rekeyer{p, v}
	status, err := r.RekeyStatus(ctx)
	if err != nil {
		return api.RekeyCheck{}, err
	}
	if err := session.CheckNotLostVersion(status, r.Terms.NotLost); err != nil {
		return api.RekeyCheck{}, err
	}
	found, err := r.findObstacles(ctx, status.DKEK.Rekey)
	if lostErr := r.checkLostDevices(status); lostErr != nil {
		found.Obstacles = append(found.Obstacles, lostErr.Error()+": "+session.Hint(lostErr))
	}
	return found, err
}

// checkLostDevices returns an error if the next deal or refill would pass the new DKEK to a member whose device is
// recorded as lost. The nodes refuse such a ceremony, unless r.Terms.NotLost overrides the record.
//
// The test runs locally because the request in findObstacles does not include that list. The node cannot tell whether
// the record will be overridden, and so reports only a warning.
func (r *rekeyer) checkLostDevices(status api.Status) error {
	return verify.NoLostDeviceGetsDKEK(status, r.Terms.NotLost, func(id string) (getsDKEK bool) {
		switch rekey := status.DKEK.Rekey; rekey.Step {
		case api.RekeyDone, api.RekeyDeal: // the whole rekey is still ahead, so every member counts
			return true
		case api.RekeyRefill:
			return slices.Contains(rekey.NotRefilled, wire.MemberDevice(status, id).Name)
		}
		return false
	})
}

// findObstacles runs a node's rekey check, and reclassifies its obstacles and warnings according to r's options.
// An obstacle blocks the rekey, whereas a warning does not.
func (r *rekeyer) findObstacles(ctx context.Context, rekey *api.Rekey) (api.RekeyCheck, error) {
	found, err := r.Client.DKEKRekeyCheck(r.WithTrace(ctx), r.Hosts)
	if r.AcceptOutage {
		// Outages is a subset of Obstacles. The caller accepts them, so they become warnings.
		isOutage := func(text string) bool { return slices.Contains(found.Outages, text) }
		found.Obstacles = slices.DeleteFunc(found.Obstacles, isOutage)
		found.Warnings, found.Outages = append(found.Warnings, found.Outages...), nil
	}
	// A node warns if the rekey will pause before the refill, until the new DKEK has an escrow.
	if i := slices.IndexFunc(found.Warnings, verify.EscrowDueMatcher(found)); i >= 0 {
		if r.EscrowFollows {
			found.Warnings = slices.Delete(found.Warnings, i, i+1)
		} else if verify.IsRekeyAwaitingEscrow(rekey) { // the rekey has reached that pause
			found.Obstacles = append(found.Obstacles, found.Warnings[i])
			found.Warnings = slices.Delete(found.Warnings, i, i+1)
		}
	}
	return found, err
}

// RekeyStatus returns the cluster's status, in which DKEK.Rekey is never nil.
func (v *Verbs) RekeyStatus(ctx context.Context) (api.Status, error) {
	status, err := v.Client.ClusterStatus(v.WithPollTrace(ctx))
	status.DKEK.Rekey = cmp.Or(status.DKEK.Rekey, &api.Rekey{Step: api.RekeyDone})
	return status, err
}
