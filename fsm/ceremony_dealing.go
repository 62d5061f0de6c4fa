package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// This file checks the requests for the two kinds of ceremony that deal a new sharing: create (which creates the
// first DKEK) and reshare. A request's Plan is the dealing plan of the new sharing, and its Source is the
// sharing that a reshare replaces.
//
// The current sharing has the status [SharingProven], and [View.ProvenSharing] returns it.

// prepareCreate checks a request to create the cluster's first DKEK, and starts its sharing.
func (t *txn) prepareCreate(req *CeremonyRequest, c *Ceremony) *Error {
	if _, ok := t.ProvenSharing(); ok {
		return refuse(WrongState, "the cluster already has a DKEK").WithCause(cause.DKEKExists)
	}
	if t.rowCount(TableKeys) > 0 {
		return refuse(WrongState,
			"cannot create a DKEK: the cluster already has keys that are wrapped under another DKEK, "+
				"and a new one could not decrypt them")
	}
	if req.Source != (SharingRef{}) || req.Plan.Previous != (dkek.Hash{}) {
		return refuse(BadRequest, "malformed ceremony request: the first DKEK cannot have a previous set of shares")
	}
	if err := req.Plan.Validate(); err != nil {
		return refuse(BadRequest, "%v", err)
	}
	// Normally all holders deal, so that each contributes to the new DKEK. If the DKEK is instead imported
	// from share files, the dealers are the nodes that read the files.
	if !slices.Equal(req.Plan.Dealers, req.Plan.Holders) && len(req.Files) == 0 {
		return refuse(BadRequest,
			"malformed ceremony request: all share holders must take part in generating the first DKEK")
	}
	return t.startSharing(req, c)
}

// prepareReshare checks a request to replace the current sharing, and starts the new sharing. If
// the request names a parent provision, c inherits that provision's approval.
func (t *txn) prepareReshare(req *CeremonyRequest, c *Ceremony) *Error {
	current, ok := t.ProvenSharing()
	if !ok {
		return refuse(WrongState, "cannot reshare: the cluster has no verified DKEK shares yet")
	}
	if req.Source != current.Ref() {
		return refuse(Conflict,
			"the reshare request refers to DKEK share set %d.%d, but the current set is %d.%d: request it again",
			req.Source.Epoch, req.Source.Attempt, current.Plan.Epoch, current.Plan.Attempt)
	}

	source := current.Sharing()
	if req.Plan.IsRekey() {
		if obstacles := t.RekeyObstacles(); obstacles != nil {
			return obstacles[0]
		}
	}
	if err := req.Follows(&source); err != nil { // the dealing plan must be a valid continuation of source
		return refuse(BadRequest, "%v", err)
	}
	if req.Retire != (dkek.KCV{}) { // the reshare also retires the former DKEK
		if err := t.checkCanRetireDKEK(req.Plan); err != nil {
			return err
		}
	}

	if req.Cites != nil { // the request names a parent provision
		if err := t.checkParentProvision(req); err != nil {
			return err
		}
		c.Cited = true // marks the approval as inherited
		c.Approved = t.logIndex
	}
	return t.startSharing(req, c)
}

// startSharing checks the dealing plan of a create or a reshare against the state, and stores the
// row of the new sharing. It sets c.Holders to the plan's holders and dealers. The plan's epoch and
// attempt are consumed even if the ceremony later fails.
func (t *txn) startSharing(req *CeremonyRequest, c *Ceremony) *Error {
	cluster, plan := t.cluster(), req.Plan
	if plan.Cluster != cluster.ID {
		return refuse(Conflict, "malformed ceremony request: the new DKEK shares are for another cluster")
	}
	// cluster.Epoch and cluster.Attempt are the numbers of the most recently started sharing, and the plan
	// must follow them directly. Opening a ceremony needs no approval, so if a plan could skip numbers, a
	// single member could use up all remaining ones with one request.
	isNextAttempt := plan.Epoch == cluster.Epoch && plan.Attempt == cluster.Attempt+1
	isNextEpoch := plan.Epoch == cluster.Epoch+1 && plan.Attempt == 1
	if !isNextAttempt && !isNextEpoch {
		return refuse(Conflict,
			"DKEK share set %d.%d is out of sequence (the latest is %d.%d): request the ceremony again",
			plan.Epoch, plan.Attempt, cluster.Epoch, cluster.Attempt)
	}
	if least := cluster.Policy.LeastThreshold(len(plan.Holders)); plan.Threshold < least {
		return refuse(NotAllowed, "threshold %d is too low for %d share holders: it must be at least %d",
			plan.Threshold, len(plan.Holders), least)
	}

	var participants []dkek.NodeID
	for _, holder := range plan.Holders {
		if !t.isMemberWithKey(holder) {
			return refuse(NotAllowed, "node %v cannot hold a share: it is not a member, or its node key has changed; "+
				"request the ceremony again",
				holder.Node)
		}
		participants = append(participants, holder.Node)
	}
	for _, other := range t.listOpenCeremonies() {
		if other.Kind.dealsSharing() {
			return ceremonyInProgressError(other, "new DKEK shares are already being distributed")
		}
	}
	for _, dealer := range plan.Dealers {
		if !t.isMemberWithKey(dealer) {
			return refuse(NotAllowed,
				"node %v cannot distribute shares: it is not a member, or its node key has changed; "+
					"request the ceremony again", dealer.Node)
		}
		if !slices.Contains(participants, dealer.Node) {
			participants = append(participants, dealer.Node)
		}
	}
	slices.SortFunc(participants, compareNodeIDs)
	c.Holders = participants

	t.putRow(&SharingRow{Plan: *plan, Ceremony: req.Ceremony, Status: SharingDealing})
	t.updateCluster(func(updated *Cluster) { updated.Epoch, updated.Attempt = plan.Epoch, plan.Attempt })
	return nil
}
