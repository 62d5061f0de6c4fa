package verbs

import (
	"cmp"
	"context"
	"errors"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// This file opens the ceremonies for the first two steps of a rekey: deal (share a new DKEK) and rewrap (wrap the keys
// under it). Rekey.Before is the path of the backup that precedes them.
// A step can be repeated after an interruption, because Verbs.open attaches to a matching ceremony that is still open.
//
// A node composes each ceremony request, and may be malicious. A step therefore passes Verbs.open an intent, which
// specifies how to request the ceremony (send) and how to verify it before the caller signs (check).

// preflight returns the result of the nodes' rekey check, and an error if that has an obstacle.
func (r *rekeyer) preflight(ctx context.Context, status api.Status) (api.RekeyCheck, error) {
	found, err := r.findObstacles(ctx, status.DKEK.Rekey)
	if err != nil || len(found.Obstacles) == 0 {
		return found, err
	}
	hint := "resolve the problems above, then run this command again"
	if len(found.Outages) > 0 {
		hint += "; to accept the outage, add --accept-outage"
	}
	// The command that a node suggests omits the caller's other options, so the hint replaces it.
	text := strings.ReplaceAll(strings.Join(found.Obstacles, "; "), ": "+hints.For(cause.RefillOutage), "")
	return found, session.NewBlocked(session.GuardObstacle, hint, errors.New("the rekey is blocked: "+text))
}

// DealDKEK writes the backup, and opens the reshare that generates a new DKEK for the current holders. Unless
// p.EscrowFollows is set, it refuses a rekey that would later pause for an escrow of the new DKEK.
func (v *Verbs) DealDKEK(ctx context.Context, p Rekey, status api.Status) (none api.Ceremony, err error) {
	r := &rekeyer{p, v}
	// Fail before writing the backup.
	if err := cmp.Or(session.CheckNotLostVersion(status, r.Terms.NotLost), r.checkLostDevices(status)); err != nil {
		return none, err
	}
	found, err := r.preflight(ctx, status)
	if err != nil {
		return none, err
	}
	if !r.EscrowFollows {
		if err := verify.NoEscrowDue(found, "former"); err != nil { // the adjective names the DKEK in the error
			return none, err
		}
	}
	r.ShowWarnings(found.Warnings, found.WarningCauses)
	for _, device := range status.Devices {
		if text := describe.RekeyErasureWarning(r.WithTrace(ctx), r.Client, device); text != "" {
			r.Warnf("%s", text)
		}
	}
	if err := r.addBackup(ctx, status, status.DKEK.KCV); err != nil {
		return none, err
	}

	status, err = r.RekeyStatus(ctx) // a reshare may have completed during the check or the backup
	if err != nil {
		return none, err
	}
	// Holders must not be nil, which would mean all members.
	want := verify.SharingSpec{Holders: []api.Endpoint{}, MinThreshold: status.DKEK.Threshold}
	want.Change.Rekey = true
	for _, h := range status.DKEK.Holders {
		want.Holders = append(want.Holders, api.Endpoint{ID: h.Node, Name: h.Name})
	}
	return r.open(ctx, func(fsm.OperatorSet) (intent, error) {
		params := api.RekeyRequest{Step: api.RekeyDeal, AcceptOutage: r.AcceptOutage, CeremonyTerms: r.Terms}
		return intent{
			kind: fsm.CeremonyReshare, terms: r.Terms, acceptOutage: params.AcceptOutage,
			send:  bindRequest(r.Client.DKEKRekey, params),
			check: func(got *fsm.CeremonyRequest) error { return verify.DealingPlan(got, r.Trust.Members(), want) },
		}, nil
	})
}

// RewrapKeys opens the ceremony that wraps every key under the new DKEK. One host, the writer, rewraps the keys, and an
// optional second host, the checker, verifies them. It returns a zero Ceremony if no key is left to rewrap.
func (v *Verbs) RewrapKeys(ctx context.Context, p Rekey, status api.Status) (none api.Ceremony, err error) {
	r := &rekeyer{p, v}
	found, err := r.preflight(ctx, status)
	if err != nil {
		return none, err
	}
	// Keys may have been created while the deal was pending.
	if err := r.addBackup(ctx, status, status.DKEK.Rekey.FormerKCV); err != nil {
		return none, err
	}
	if found.Writer == "" { // the check names no host once every key is rewrapped
		return none, nil
	}
	names := []string{r.Hosts.Writer}
	if r.Hosts.Checker != "" {
		names = append(names, r.Hosts.Checker)
	}
	return r.open(ctx, func(fsm.OperatorSet) (intent, error) {
		hosts, ids, err := r.FindMembers(names)
		if err != nil {
			return intent{}, err
		}
		params := api.RekeyRequest{Step: api.RekeyRewrap, CeremonyTerms: r.Terms}
		params.Writer = ids[0]
		if len(ids) > 1 {
			params.Checker = ids[1]
		}
		check := func(request *fsm.CeremonyRequest) error { return verify.Rewrap(request, hosts) }
		send := bindRequest(r.Client.DKEKRekey, params)
		return intent{kind: fsm.CeremonyRewrap, terms: r.Terms, send: send, check: check}, nil
	})
}
