package fsm

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file opens ceremonies. It contains the checks that apply to every [CeremonyRequest]. Each kind of
// ceremony also has a "prepare hook", which performs the checks that are specific to that kind, and can
// complete the new row (see [ceremonyKindSpec]).
//
// A request's Source is the existing sharing from which the ceremony takes shares, and its Plan
// is the dealing plan of the new sharing. Its Govern identifies the operator set that is to approve it.
// In error messages and field names, a request is called an "Open".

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
	if err := t.checkNoMarkers(req); err != nil {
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
		return refuse(Exists, "ceremony %v already exists", req.Ceremony)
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

// ceremonyInProgressError returns the error for a request that conflicts with the open ceremony
// other. activity describes what other is doing.
func ceremonyInProgressError(other *Ceremony, activity string) *Error {
	return refuse(WrongState, "%s in ceremony %v", activity, other.ID).WithCause(cause.CeremonyConflicts, other.ID)
}
