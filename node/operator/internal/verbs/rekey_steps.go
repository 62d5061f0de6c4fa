package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file opens the ceremonies for the first three steps of a rekey: deal (share a new DKEK), rewrap (wrap the keys
// under it) and refill (provision the devices with it). Rekey.Before is the path of the backup that precedes them.
// A step can be repeated after an interruption, because Verbs.open attaches to a matching ceremony that is still open.
//
// A node composes each ceremony request, and may be malicious. A step therefore passes Verbs.open an intent, which
// specifies how to request the ceremony (send) and how to verify it before the caller signs (check and confirm).

// DealDKEK opens only the first step of a rekey. If keys are missing from p.Before, it writes another backup beside
// that file. If escrowFollows is false, it refuses a rekey that would later pause for an escrow of the new DKEK.
func (v *Verbs) DealDKEK(ctx context.Context, p Rekey, status api.Status, escrowFollows bool) (api.Ceremony, error) {
	r := &rekeyer{Rekey: p, Verbs: v, addsBackups: true, noEscrowFollows: !escrowFollows}
	return r.deal(ctx, status)
}

// RewrapKeys opens only the second step of a rekey.
func (v *Verbs) RewrapKeys(ctx context.Context, p Rekey, status api.Status) (api.Ceremony, error) {
	return (&rekeyer{Rekey: p, Verbs: v}).rewrap(ctx, status)
}

// preflight checks whether the rekey can proceed, and returns an error if it finds an obstacle. The result also
// contains the warnings, and the hosts that would rewrap the keys.
func (r *rekeyer) preflight(ctx context.Context, status api.Status) (api.RekeyCheck, error) {
	found, err := r.findObstacles(ctx, status.DKEK.Rekey)
	if err == nil && len(found.Obstacles) > 0 {
		// The command that a node suggests cannot start a rekey, so the hint replaces it.
		text := strings.ReplaceAll(strings.Join(found.Obstacles, "; "), ": "+safety.AcceptOutageCommand, "")
		err = session.NewBlocked(session.GuardObstacle, r.obstacleHint(found),
			errors.New("the rekey is blocked: "+text))
	}
	return found, err
}

// obstacleHint explains how to proceed after a failed preflight check.
func (r *rekeyer) obstacleHint(found api.RekeyCheck) string {
	const hint = "resolve the problems above, then run this command again"
	if len(found.Outages) == 0 {
		return hint
	}
	return hint + "; to accept the outage, add --accept-outage"
}

// deal prompts for confirmation, writes the backup, and opens the reshare that generates a new DKEK for the current
// holders.
func (r *rekeyer) deal(ctx context.Context, status api.Status) (none api.Ceremony, err error) {
	// Fail before prompting or writing the backup.
	if err := cmp.Or(session.CheckNotLostVersion(status, r.Terms.NotLost), r.checkLostDevices(status)); err != nil {
		return none, err
	}
	found, err := r.preflight(ctx, status)
	if err != nil {
		return none, err
	}
	if r.noEscrowFollows {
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
	prompt := fmt.Sprintf("the DKEK %s will be replaced, which cannot be undone; "+
		"keys cannot be created until devices have the new DKEK; %s",
		status.DKEK.KCV, review.DescribeRewrapExposure(found.RekeyHosts))
	if err := r.Approver.Confirm(ctx, session.TopicRekey, prompt); err != nil {
		return none, err
	}
	r.confirmed = found.RekeyHosts

	if status.DKEK.Rekey.Step == api.RekeyDeal { // an interrupted call has already opened the ceremony
		if err := r.backUpNewKeys(ctx, status); err != nil {
			return none, err
		}
	} else {
		if err := r.ensureInitialBackup(ctx, status); err != nil {
			return none, err
		}
		r.Infof("step 1 of 5: %s", api.RekeyDeal)
	}

	status, err = r.RekeyStatus(ctx) // a reshare may have completed during the check, the prompt or the backup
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
			kind: fsm.CeremonyReshare, terms: r.Terms, acceptOutage: params.AcceptOutage, confirm: r.confirmHolders,
			send:  bindRequest(r.Client.DKEKRekey, params),
			check: func(got *fsm.CeremonyRequest) error { return verify.DealingPlan(got, r.Trust.Members(), want) },
		}, nil
	})
}

// confirmHolders prompts if the holders of the new DKEK omit pinned members. The list of current holders comes from a
// node and is unverified. An omitted holder takes no part in the deal, so it cannot object itself.
func (v *Verbs) confirmHolders(ctx context.Context, request *fsm.CeremonyRequest) error {
	warning := review.FewerHoldersWarning(v.Session, request)
	if warning == "" {
		return nil
	}
	v.Warnf("%s", warning)
	return v.Approver.Confirm(ctx, session.TopicFewerHolders, warning)
}

// rewrap opens the ceremony that wraps every key under the new DKEK. One host, the writer, rewraps the keys, and an
// optional second host, the checker, verifies them. rewrap returns a zero Ceremony if no key is left to rewrap.
func (r *rekeyer) rewrap(ctx context.Context, status api.Status) (none api.Ceremony, err error) {
	found, err := r.preflight(ctx, status)
	if err != nil {
		return none, err
	}
	if err := r.backUpNewKeys(ctx, status); err != nil {
		return none, err
	}
	if found.Writer == "" { // the check names no host once every key is rewrapped
		return none, nil
	}
	chosen := api.RekeyHosts{Writer: cmp.Or(r.Hosts.Writer, found.Writer)}
	names := []string{chosen.Writer}
	chosen.Checker = cmp.Or(r.Hosts.Checker, found.Checker)
	if chosen.Checker != "" {
		names = append(names, chosen.Checker)
	}
	// The rewrap exposes the DKEK to these hosts, so the caller must have named or confirmed them.
	namedByCaller := chosen == r.Hosts
	confirmedAtDeal := found.RekeyHosts == r.confirmed
	if !namedByCaller && !confirmedAtDeal {
		if err := r.Approver.Confirm(ctx, session.TopicDKEKHost,
			review.DescribeRewrapExposure(found.RekeyHosts)); err != nil {
			return none, err
		}
	}
	return r.open(ctx, func(fsm.OperatorSet) (intent, error) {
		hosts, ids, err := r.FindMembers(slices.Compact(names))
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

// hasSameTerms reports whether request has the reason and the permissions that r would ask for.
func (r *rekeyer) hasSameTerms(request *fsm.CeremonyRequest) bool {
	acceptOutage := r.AcceptOutage && request.Kind != fsm.CeremonyRewrap // a rewrap erases no device
	return request.Reason == r.Terms.Reason && request.AcceptsOutage() == acceptOutage &&
		wire.SameSet(request.NotLostSerials(), r.Terms.NotLost)
}

// resumeCeremonies returns the ceremonies that are already open for the current step. It approves only those that the
// caller opened with the same terms and has not signed. The others require a separate review.
func (r *rekeyer) resumeCeremonies(ctx context.Context, status api.Status) (all []api.Ceremony, err error) {
	for _, id := range status.DKEK.Rekey.Ceremonies {
		c, err := r.Client.CeremonyShow(r.WithTrace(ctx), api.CeremonyQuery{ID: id})
		if err != nil {
			return nil, err
		}
		request, err := fsm.ParseCeremonyRequest(c.Open)
		if err != nil {
			return nil, err
		}
		if err := r.checkHosts(request, status.Cluster.Members); err != nil {
			return nil, err
		}
		if r.hasSameTerms(request) && r.needsOwnApproval(ctx, c) {
			if c, err = r.repeatStep(ctx, status, c); err != nil {
				return nil, err
			}
			if c.ID == "" { // the step has ended meanwhile
				return nil, nil
			}
		}
		if c.State == api.CeremonyOpen {
			r.Infof("ceremony %s has %d of %s: ask operators to run nodectl approve %[1]s",
				c.ID, len(c.Approvals), words.Count(c.Needed, "approval"))
		}
		all = append(all, c)
	}
	return all, nil
}

// needsOwnApproval reports whether c awaits approvals, and the caller requested it but has not signed it. It returns
// false if that cannot be determined.
func (v *Verbs) needsOwnApproval(ctx context.Context, c api.Ceremony) bool {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || c.State != api.CeremonyOpen {
		return false
	}
	set, err := v.PinnedOperators(ctx)
	requester := request.Requester(set).String()
	if err != nil || wire.IsApprovedBy(c, requester) {
		return false
	}
	_, caller, err := v.Signer(ctx)
	return err == nil && caller == requester
}

// repeatStep reruns the step that opened c, so that Verbs.open finds c and adds the caller's approval. If the step
// would not open c now, c is returned as is.
//
// c is not signed directly, because a malicious node could have opened it in the caller's name. Rerunning the step
// repeats its checks and prompts.
func (r *rekeyer) repeatStep(ctx context.Context, status api.Status, c api.Ceremony) (api.Ceremony, error) {
	switch step := status.DKEK.Rekey.Step; {
	case step == api.RekeyDeal && r.Before != "":
		return r.deal(ctx, status)
	case step == api.RekeyRewrap:
		return r.rewrap(ctx, status)
	case step == api.RekeyRefill:
		due, _, _ := verify.NextToReprovision(status, r.WithoutEscrow) // empty if a safety check blocks the refill
		targets, _ := provisionTargets(c)
		for _, d := range due {
			if m, err := r.FindMember(d.Name); err == nil && slices.Contains(targets, m.ID) {
				return r.provision(ctx, d)
			}
		}
	}
	return c, nil
}

// checkHosts returns an error if req is a rewrap whose writer or checker differs from the caller's choice.
func (r *rekeyer) checkHosts(req *fsm.CeremonyRequest, members []api.Endpoint) error {
	if req.Rewrap == nil {
		return nil
	}
	recipients, err := trust.VerifiedRecipients(req)
	if err != nil {
		return err
	}
	for _, host := range recipients {
		role, named := "checker", r.Hosts.Checker
		if host.Node.Node == req.Rewrap.Writer {
			role, named = "writer", r.Hosts.Writer
		}
		if named == "" {
			continue
		}
		if m, err := trust.FindMember(members, named); err != nil {
			return err
		} else if m.ID != host.Node.Node.String() {
			return session.NewBlocked(session.GuardOrder,
				"cancel that ceremony first with nodectl ceremony deny "+req.Ceremony.String(),
				fmt.Errorf("a ceremony to rewrap the keys is already open, and its %s is not %s", role, m.Name))
		}
	}
	return nil
}

// refill opens a provision for each device that should receive the new DKEK next.
func (r *rekeyer) refill(ctx context.Context, status api.Status) (State, error) {
	due, waitReason, blockedErr := verify.NextToReprovision(status, r.WithoutEscrow)
	state := State{Step: api.RekeyRefill, Waiting: waitReason}
	for _, d := range due {
		c, err := r.provision(ctx, d)
		if err != nil {
			return state, err
		}
		state.Ceremonies = append(state.Ceremonies, c)
	}
	return state, blockedErr
}

func (r *rekeyer) provision(ctx context.Context, d safety.Device) (api.Ceremony, error) {
	r.Infof("reprovisioning device %s %s of %s", d.Kind, d.Serial, d.Name)
	r.refilling = append(r.refilling, d.Name)
	params := api.ReplaceRequest{Node: d.Name, AcceptOutage: r.AcceptOutage, CeremonyTerms: r.Terms}
	return r.ReplaceDevice(ctx, params)
}

// refillProgress names a member that has yet to report the new DKEK in its device. It returns "" once all members in
// r.refilling have reported it.
func (r *rekeyer) refillProgress(status api.Status) (string, error) {
	for _, name := range r.refilling {
		if slices.Contains(status.DKEK.Rekey.NotRefilled, name) {
			return "waiting for " + name + " to report that its device has the new DKEK", nil
		}
	}
	return "", nil
}
