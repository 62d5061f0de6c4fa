package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file opens ceremonies. It contains the checks that apply to every [CeremonyRequest], and the
// "prepare hooks" of five kinds of ceremony: create (which creates the first DKEK), reshare, provision,
// drill and operator change. A prepare hook performs the checks that are specific to its kind, and can
// complete the new row (see [ceremonyKindSpec]).
//
// A request's Source is the existing sharing from which the ceremony takes shares, and its Plan
// is the dealing plan of the new sharing. Its Govern identifies the operator set that is to approve it.
// In error messages and field names, a request is called an "Open".
//
// The current sharing has the status [SharingProven], and [View.ProvenSharing] returns it.
//
// A provision can announce a reshare, so that the operators approve both at once. The provision is then
// the parent, and the reshare is its successor. The successor's request names the parent in Cites, and
// inherits the parent's approval instead of collecting its own.

// apply opens the ceremony. The result's Number is the epoch of the sharing that the ceremony deals
// or, if it deals none, the epoch of its source.
func (b *CeremonyOpen) apply(t *txn) (Value, *Error) {
	req, err := parseCeremonyRequestAt(t.clusterVersion(), b.Open)
	if err != nil {
		return Value{}, err
	}
	if err := t.checkCeremonyRequest(req, b); err != nil {
		return Value{}, err
	}
	recipients, err := req.verifyRecipients()
	if err != nil {
		return Value{}, err
	}

	c := &Ceremony{
		ID:        req.Ceremony,
		Kind:      req.Kind,
		Open:      b.Open,
		Hash:      HashCeremonyRequest(b.Open),
		Signature: b.Signature,
		Opener:    req.Opener.Node,
		Opened:    t.logIndex,
		Time:      t.now,
		Expires:   req.Expires,
	}
	for _, statement := range recipients {
		recipient := statement.Node
		if !t.isMemberWithKey(recipient) {
			return Value{}, refuse(NotAllowed,
				"node %v cannot receive shares: it is not a member, or its node key has changed; "+
					"request the ceremony again", recipient.Node)
		}
		c.Recipients = append(c.Recipients, recipient.Node)
	}
	if err := req.Kind.spec().prepare(t, req, c); err != nil {
		return Value{}, err
	}

	t.putRow(c)
	t.evictOldCeremonies()
	t.auditCeremony("ceremony open", c, req.Kind.String()+": "+req.Purpose, t.ceremonyOpenAttrs(c, req))
	epoch, _ := req.epochAndAttempt()
	return Value{Number: epoch}, nil
}

// isMemberWithKey reports whether identity has the node ID of a member and the fingerprint of that member's
// current node key. Requests identify every node by such a [dkek.Holder], whether or not it has a share.
func (t *txn) isMemberWithKey(identity dkek.Holder) bool {
	member, ok := t.Member(identity.Node)
	return ok && member.Holder() == identity
}

// checkCeremonyRequest performs the checks that are common to all kinds of ceremony. req is the
// decoded form of cmd.Open.
func (t *txn) checkCeremonyRequest(req *CeremonyRequest, cmd *CeremonyOpen) *Error {
	opener, err := t.requireProposer()
	if err != nil {
		return err
	}
	cluster := t.cluster()
	if opener.Holder() != req.Opener {
		return refuse(NotAllowed,
			"the ceremony request must be submitted by the node that created it, with the same node key: "+
				"request the ceremony again")
	}
	if err := verifyMessage(opener.Public, DomainOpen, cmd.Open, cmd.Signature); err != nil {
		return err
	}

	if err := validateText("purpose", req.Purpose, MaxShortTextLen); err != nil {
		return err
	}
	if err := validateText("reason", req.Reason, MaxReasonLen); err != nil {
		return err
	}
	switch {
	case req.Ceremony == CeremonyID{}:
		return refuse(BadRequest, "malformed ceremony request: the ceremony ID is missing")
	case req.Cluster != cluster.ID:
		return refuse(Conflict, "malformed request: the ceremony request is for another cluster")
	case req.Incarnation != cluster.Incarnation:
		return refuse(Conflict, "request the ceremony again, because a recovery or restore invalidates requests: "+
			"this request is for incarnation %d of the cluster, but the current one is %d",
			req.Incarnation, cluster.Incarnation)
	case req.Govern != cluster.Operators.Ref():
		return refuse(Conflict,
			"the ceremony request is for operator set %d, but the current set is %d: request the ceremony again",
			req.Govern.Number, cluster.Operators.Number)
	case req.Expires <= t.now:
		return refuse(Expired, "the ceremony request has expired")
	case req.Expires-t.now > MaxCeremonyTTL.Milliseconds():
		return refuse(BadRequest, "a ceremony must expire within %v: request an earlier expiry",
			words.Duration(MaxCeremonyTTL))
	}

	if _, ok := t.Ceremony(req.Ceremony); ok {
		return refuse(Exists, "ceremony %v already exists: check its state with nodectl ceremony show", req.Ceremony)
	}
	if err := t.openCeremonyQuota().checkCapacity(); err != nil && !t.hasSeparateQuota(req.Kind) {
		return err
	}
	// Some ceremonies, such as a key export, are not allowed while the cluster is being rebuilt.
	if err := t.checkRebuildRestrictions(req); err != nil {
		return err
	}
	// A request about a key must refer to the key's newest approval rule, and that rule must have enough
	// approvers left.
	return t.checkRequestAgainstRule(req)
}

// hasSeparateQuota reports whether ceremonies of the given kind are exempt from [MaxOpenCeremonies]
// at the cluster's command version.
func (v *View) hasSeparateQuota(kind CeremonyKind) bool {
	since := kind.spec().separateQuotaSince // 0 if the kind is never exempt
	return since != 0 && v.clusterVersion() >= since
}

// prepareCreate checks a request to create the cluster's first DKEK, and starts its sharing.
func (t *txn) prepareCreate(req *CeremonyRequest, c *Ceremony) *Error {
	if _, ok := t.ProvenSharing(); ok {
		return refuse(WrongState,
			"the cluster already has a DKEK: use a reshare to replace its shares (nodectl dkek reshare)")
	}
	if t.rowCount(TableKeys) > 0 {
		return refuse(WrongState,
			"cannot create a DKEK: the cluster already has keys that are wrapped under another DKEK, "+
				"and a new one could not decrypt them; see nodectl dkek status")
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
		return refuse(WrongState, "cannot reshare: the cluster has no verified DKEK shares yet; "+
			"run nodectl dkek status to see whether a DKEK has been created")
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

// parentMustSucceedSince is the first command version in which a provision must have succeeded
// before its successor, the reshare that inherits its approval, is opened.
//
// In earlier versions both can be open at once. If the reshare's new sharing then becomes current, it
// voids the unfinished provision. Nodes do not accept the approvals of a void ceremony, so the reshare
// loses the approval that it inherited.
const parentMustSucceedSince = 3

// checkParentProvision checks that the reshare req may inherit the approval of its parent, the
// provision that req.Cites refers to.
//
// The reshare must match the parent's announcement, must be the first to use it, and must not expire
// later than the parent.
func (t *txn) checkParentProvision(req *CeremonyRequest) *Error {
	parent, ok := t.Ceremony(req.Cites.Ceremony)
	if !ok || parent.Kind != CeremonyProvision || parent.Hash != req.Cites.Hash {
		return refuse(NotFound,
			"the reshare relies on a provision ceremony that was not found: run nodectl dkek reshare instead")
	}
	parentReq, err := parseCeremonyRequest(parent.Open)
	if err != nil {
		return err
	}

	parentApproved := parent.Approved != 0 // the log index of the approval
	parentFailed := parent.Outcome != OutcomeOpen && parent.Outcome != OutcomeSuccess
	switch {
	case !parentApproved || parentFailed:
		return refuse(NotAllowed, "the reshare relies on a provision ceremony that was not approved, or failed: "+
			"run nodectl dkek reshare instead")
	case parentReq.Govern != req.Govern || parentReq.Incarnation != req.Incarnation:
		return refuse(NotAllowed,
			"the reshare relies on a provision ceremony whose approval is no longer valid: "+
				"run nodectl dkek reshare instead")
	case t.now > parent.Expires || req.Expires > parent.Expires:
		return refuse(Expired,
			"the reshare relies on a provision ceremony whose approval does not last long enough: "+
				"run nodectl dkek reshare instead")
	case !parentReq.announcesSuccessor(req):
		return refuse(NotAllowed, "the reshare relies on a provision ceremony whose approval does not cover it: "+
			"run nodectl dkek reshare instead")
	}

	if t.hasSuccessor(parent.ID) {
		return refuse(NotAllowed,
			"the reshare relies on a provision ceremony whose approval another reshare has already used: "+
				"see nodectl dkek status")
	}
	if parent.Outcome != OutcomeSuccess && t.clusterVersion() >= parentMustSucceedSince {
		return refuse(WrongState,
			"the reshare relies on a provision ceremony that has not completed yet: wait for it to finish")
	}
	return nil
}

// announcesSuccessor reports whether the provision r names a successor that matches reshare.
func (r *CeremonyRequest) announcesSuccessor(reshare *CeremonyRequest) bool {
	if r.Successor == nil || r.Source != reshare.Source {
		return false
	}
	return slices.Equal(r.Successor.Holders, reshare.Plan.Holders) && r.Successor.Threshold == reshare.Plan.Threshold
}

// hasSuccessor reports whether a reshare has already inherited the approval of the provision.
func (t *txn) hasSuccessor(provision CeremonyID) bool { return t.Successor(provision) != nil }

// Successor returns the reshare that inherited the approval of the provision, or nil if the state
// contains none.
func (v *View) Successor(provision CeremonyID) *Ceremony {
	for c := range v.CeremoniesExceptKeyUses() {
		if !c.Cited {
			continue // c did not inherit its approval
		}
		req, err := parseCeremonyRequest(c.Open)
		if err == nil && req.Cites != nil && req.Cites.Ceremony == provision {
			return c
		}
	}
	return nil
}

// pendingSuccessorIncludes reports whether c is a provision that has announced a reshare with the given
// node as a holder, and that reshare has yet to be opened. The announcement names each holder's key. If
// the node rotated its key now, the reshare would no longer match, so the caller refuses the rotation.
func (t *txn) pendingSuccessorIncludes(c *Ceremony, id dkek.NodeID) bool {
	// From parentMustSucceedSince on, a successor has to wait while its parent is open, so the announcement
	// of an open provision needs the same protection as that of a successful one.
	eligible := c.Outcome == OutcomeSuccess ||
		(c.Outcome == OutcomeOpen && t.clusterVersion() >= parentMustSucceedSince)
	if c.Kind != CeremonyProvision || !eligible || t.now > c.Expires {
		return false
	}
	req, err := parseCeremonyRequest(c.Open)
	if err != nil || req.Successor == nil {
		return false
	}
	if !slices.ContainsFunc(req.Successor.Holders, func(h dkek.Holder) bool { return h.Node == id }) {
		return false
	}
	current, ok := t.ProvenSharing()
	// The announcement is obsolete if the provision's source is no longer the current sharing.
	return ok && current.Ref() == req.Source && !t.hasSuccessor(c.ID)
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

// prepareProvisionOrDrill checks a request that sends shares to a single recipient, and sets
// c.Holders to the holders of its source. A key import calls it too if its recipient needs shares.
func (t *txn) prepareProvisionOrDrill(req *CeremonyRequest, c *Ceremony) *Error {
	source, ok := t.Sharing(req.Source.Epoch, req.Source.Attempt)
	if !ok || !source.matchesSourceRef(req.Source) {
		return refuse(Conflict,
			"the ceremony request refers to a set of DKEK shares that this cluster does not have: request it again")
	}
	if !t.mayReceiveSharesOf(source, req) {
		return refuse(Conflict,
			"this ceremony cannot use DKEK share set %d.%d (status: %s): request it again with the current shares",
			req.Source.Epoch, req.Source.Attempt, source.Status)
	}
	// Parsing the request has ensured that there is exactly one recipient.
	for _, other := range t.listOpenCeremonies() {
		if other.Kind == req.Kind && slices.Contains(other.Recipients, c.Recipients[0]) {
			return ceremonyInProgressError(other, "this node is already due to receive DKEK shares")
		}
	}

	for _, holder := range source.Plan.Holders {
		c.Holders = append(c.Holders, holder.Node)
	}
	if req.Successor != nil {
		return t.checkSuccessor(req.Successor, source)
	}
	return nil
}

// matchesSourceRef reports whether ref identifies s. The check value of a staged sharing is not
// compared, because it may be unknown until the first device reports it.
func (s *SharingRow) matchesSourceRef(ref SharingRef) bool {
	return s.Ref() == ref || (s.Status == SharingStaged && s.Hash == ref.Hash)
}

// mayReceiveSharesOf reports whether the single recipient of req may receive shares of source.
func (t *txn) mayReceiveSharesOf(source *SharingRow, req *CeremonyRequest) bool {
	switch source.Status {
	case SharingProven:
		return true
	case SharingStaged:
		// The sharing is not current yet, but a drill can prove it.
		return req.Kind == CeremonyDrill
	case SharingFormer:
		// After a rekey, a device may need the former DKEK until the keys have been rewrapped.
		return t.RewrapDue() && req.Kind == CeremonyProvision && req.Successor == nil
	}
	return false
}

// checkSuccessor checks the holders and the threshold of the reshare that a provision announces.
// source is the sharing that the reshare will replace. successor.Replaced optionally names a holder of
// source that is being replaced, and which must therefore not be among the new holders.
func (t *txn) checkSuccessor(successor *Successor, source *SharingRow) *Error {
	n := len(successor.Holders)
	sizeOK := n > 0 && n <= dkek.MaxHolders
	thresholdOK := successor.Threshold >= t.cluster().Policy.LeastThreshold(n) && successor.Threshold <= n
	if !sizeOK || !thresholdOK {
		return refuse(BadRequest,
			"invalid reshare after provisioning: threshold %d with %d share holders is not allowed; "+
				"check the minimum with nodectl operator policy",
			successor.Threshold, n)
	}
	for i, holder := range successor.Holders {
		if !t.isMemberWithKey(holder) || holder.Node == successor.Replaced {
			return refuse(BadRequest,
				"invalid reshare after provisioning: node %v cannot hold a share (it was removed, is being replaced "+
					"or has a different node key); request the ceremony again", holder.Node)
		}
		if i > 0 && compareNodeIDs(successor.Holders[i-1].Node, holder.Node) >= 0 {
			return refuse(BadRequest,
				"malformed request: invalid reshare after provisioning: "+
					"share holders must be distinct and sorted by node ID")
		}
	}
	if !isZeroNodeID(successor.Replaced) && !source.hasHolder(successor.Replaced) {
		return refuse(BadRequest, "invalid reshare after provisioning: the node to replace, %v, holds no DKEK share; "+
			"nodectl dkek status lists the share holders",
			successor.Replaced)
	}
	return nil
}

// ceremonyInProgressError returns the error for a request that conflicts with the open ceremony
// other. activity describes what other is doing.
func ceremonyInProgressError(other *Ceremony, activity string) *Error {
	return refuse(WrongState,
		"%s in ceremony %v: wait for it to finish, or cancel it (nodectl ceremony deny %v)",
		activity, other.ID, other.ID)
}

// checkOperatorChangeRequest checks a request to change the operators or the cluster's policy.
func (t *txn) checkOperatorChangeRequest(req *CeremonyRequest, _ *Ceremony) *Error {
	proposed := OperatorSet{
		Cluster:   req.Cluster,
		Number:    req.Govern.Number + 1,
		Approvals: req.Proposal.Approvals,
		Operators: req.Proposal.Operators,
	}
	if err := proposed.validate(); err != nil {
		return err
	}
	if err := req.Proposal.Policy.validate(); err != nil {
		return err
	}
	// A proposal that turns off dual control or required auditing must confirm this with a separate flag.
	if err := t.checkEndsDualControl(req.Proposal); err != nil {
		return err
	}
	if err := t.checkEndsRequireAudit(req.Proposal); err != nil {
		return err
	}
	if err := t.checkOperatorsNotMembers(proposed.Operators); err != nil {
		return err
	}
	if err := t.operatorChangeQuota().checkCapacity(); err != nil {
		return err
	}

	for _, other := range t.listOpenCeremonies() {
		if other.Kind == CeremonyOperatorChange && t.blocksOperatorChange(other, req) {
			return ceremonyInProgressError(other, "a change of operators or policy is already pending")
		}
	}
	return nil
}

// blocksOperatorChange reports whether the open operator change other prevents req from being opened.
//
// Before command version [vetoOverrideSince], only one change may be open at all, so an operator can
// block their own removal by leaving a change open. From that version on, each operator may have one
// change open. Requests that name no operator all have the name "", so only one of them may be open.
// The first change to be approved voids the rest.
func (t *txn) blocksOperatorChange(other *Ceremony, req *CeremonyRequest) bool {
	otherReq, err := parseCeremonyRequest(other.Open)
	if err != nil || t.clusterVersion() < vetoOverrideSince {
		return true
	}
	return t.requestingOperatorName(otherReq) == t.requestingOperatorName(req)
}
