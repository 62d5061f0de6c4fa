package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

func (b *CeremonyOpen) apply(t *txn) (Value, *Error) {
	o, err := parseCeremonyRequestAt(t.clusterVersion(), b.Open)
	if err != nil {
		return Value{}, err
	}
	if err := t.checkCeremonyRequest(o, b); err != nil {
		return Value{}, err
	}
	recipients, err := o.verifyRecipients()
	if err != nil {
		return Value{}, err
	}
	next := &Ceremony{
		ID: o.Ceremony, Kind: o.Kind, Open: b.Open, Hash: HashCeremonyRequest(b.Open), Signature: b.Signature,
		Opener: o.Opener.Node, Opened: t.logIndex, Time: t.now, Expires: o.Expires,
	}
	for _, r := range recipients {
		if m, ok := t.Member(r.Node.Node); !ok || m.Holder() != r.Node {
			return Value{}, refuse(NotAllowed, "recipient %v is not a member with this key", r.Node.Node)
		}
		next.Recipients = append(next.Recipients, r.Node.Node)
	}
	if err := o.Kind.spec().prepare(t, o, next); err != nil {
		return Value{}, err
	}
	t.putRow(next)
	t.evictOldCeremonies()
	t.auditCeremony("ceremony open", next, o.Kind.String()+": "+o.Purpose, t.ceremonyOpenAttrs(next, o))
	epoch, _ := o.epochAndAttempt()
	return Value{Number: epoch}, nil
}

// checkCeremonyRequest checks what all kinds of ceremony have in common.
func (t *txn) checkCeremonyRequest(o *CeremonyRequest, b *CeremonyOpen) *Error {
	opener, err := t.requireProposer()
	if err != nil {
		return err
	}
	cluster := t.cluster()
	if opener.Holder() != o.Opener {
		return refuse(NotAllowed, "the Open names another opener")
	}
	if err := verifyMessage(opener.Public, DomainOpen, b.Open, b.Signature); err != nil {
		return err
	}
	if err := validateText("purpose", o.Purpose, MaxShortTextLen); err != nil {
		return err
	}
	if err := validateText("reason", o.Reason, MaxReasonLen); err != nil {
		return err
	}
	switch {
	case o.Ceremony == CeremonyID{}:
		return refuse(BadRequest, "ceremony without an ID")
	case o.Cluster != cluster.ID:
		return refuse(Conflict, "Open of another cluster")
	case o.Incarnation != cluster.Incarnation:
		return refuse(Conflict, "Open of incarnation %d, this is %d", o.Incarnation, cluster.Incarnation)
	case o.Govern != cluster.Operators.Ref():
		return refuse(Conflict, "Open names operator set %d, %d is in force", o.Govern.Number, cluster.Operators.Number)
	case o.Expires <= t.now:
		return refuse(Expired, "the Open has expired")
	case o.Expires-t.now > MaxCeremonyTTL.Milliseconds():
		return refuse(BadRequest, "a ceremony is open for %v at most", words.Duration(MaxCeremonyTTL))
	}
	if _, ok := t.Ceremony(o.Ceremony); ok {
		return refuse(Exists, "there is a ceremony %v", o.Ceremony)
	}
	if err := t.openCeremonyQuota().checkCapacity(); err != nil && !t.hasSeparateQuota(o.Kind) {
		return err
	}
	if err := t.checkRebuildRestrictions(o); err != nil {
		return err
	}
	return t.checkRequestAgainstRule(o)
}

// hasSeparateQuota tells whether [MaxOpenCeremonies] leaves out a kind.
func (v *View) hasSeparateQuota(kind CeremonyKind) bool {
	since := kind.spec().separateQuotaSince
	return since != 0 && v.clusterVersion() >= since
}

func (t *txn) prepareCreate(o *CeremonyRequest, row *Ceremony) *Error {
	if _, ok := t.ProvenSharing(); ok {
		return refuse(WrongState, "there is a DKEK already: reshare it")
	}
	if t.rowCount(TableKeys) > 0 {
		return refuse(WrongState, "there are keys already, under another DKEK")
	}
	if o.Source != (SharingRef{}) || o.Plan.Previous != (dkek.Hash{}) {
		return refuse(BadRequest, "the first sharing has none before it")
	}
	if err := o.Plan.Validate(); err != nil {
		return refuse(BadRequest, "%v", err)
	}
	if !slices.Equal(o.Plan.Dealers, o.Plan.Holders) && len(o.Files) == 0 {
		return refuse(BadRequest, "the first sharing is dealt by all holders")
	}
	return t.startSharing(o, row)
}

func (t *txn) prepareReshare(o *CeremonyRequest, row *Ceremony) *Error {
	proven, ok := t.ProvenSharing()
	if !ok {
		return refuse(WrongState, "no sharing is proven: there is nothing to reshare")
	}
	if o.Source != proven.Ref() {
		return refuse(Conflict, "Open names sharing %d.%d, %d.%d is in force", o.Source.Epoch, o.Source.Attempt, proven.Plan.Epoch, proven.Plan.Attempt)
	}
	previous := proven.Sharing()
	if o.Plan.IsRekey() {
		if obstacles := t.RekeyObstacles(); obstacles != nil {
			return obstacles[0]
		}
	}
	if err := o.Follows(&previous); err != nil {
		return refuse(BadRequest, "%v", err)
	}
	if o.Retire != (dkek.KCV{}) {
		if err := t.checkCanRetireDKEK(o.Plan); err != nil {
			return err
		}
	}
	if o.Cites != nil {
		if err := t.checkParentProvision(o); err != nil {
			return err
		}
		row.Cited, row.Approved = true, t.logIndex
	}
	return t.startSharing(o, row)
}

// parentMustSucceedSince is the first command version in which a provision must have
// succeeded before its successor is opened. Otherwise the successor would end the
// provision as void, and nodes do not accept the approvals of a void ceremony.
const parentMustSucceedSince = 3

// checkParentProvision lets a reshare use the approvals of a provision. The reshare must be the successor
// that the provision names. It may do so once, and must expire no later than the provision.
func (t *txn) checkParentProvision(o *CeremonyRequest) *Error {
	c, ok := t.Ceremony(o.Cites.Ceremony)
	if !ok || c.Kind != CeremonyProvision || c.Hash != o.Cites.Hash {
		return refuse(NotFound, "there is no provision as the reshare cites it")
	}
	provision, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	s := provision.Successor
	switch {
	case c.Approved == 0 || c.Outcome != OutcomeOpen && c.Outcome != OutcomeSuccess:
		return refuse(NotAllowed, "the cited provision was not approved, or failed")
	case provision.Govern != o.Govern || provision.Incarnation != o.Incarnation:
		return refuse(NotAllowed, "the cited provision was approved by other operators or before a recovery")
	case t.now > c.Expires || o.Expires > c.Expires:
		return refuse(Expired, "a cited provision covers its successor until its own expiry")
	case s == nil || !slices.Equal(s.Holders, o.Plan.Holders) || s.Threshold != o.Plan.Threshold || o.Source != provision.Source:
		return refuse(NotAllowed, "the cited provision does not name this successor")
	}
	if t.hasSuccessor(c.ID) {
		return refuse(NotAllowed, "the cited provision has had its successor")
	}
	if c.Outcome != OutcomeSuccess && t.clusterVersion() >= parentMustSucceedSince {
		return refuse(WrongState, "the cited provision has yet to end")
	}
	return nil
}

// hasSuccessor tells whether a reshare has already used a provision's approvals.
func (t *txn) hasSuccessor(provision CeremonyID) bool { return t.Successor(provision) != nil }

// Successor returns the reshare that has used a provision's approvals, or nil.
func (v *View) Successor(provision CeremonyID) *Ceremony {
	for other := range v.CeremoniesButUses() {
		if !other.Cited {
			continue
		}
		if cited, err := parseCeremonyRequest(other.Open); err == nil && cited.Cites != nil && cited.Cites.Ceremony == provision {
			return other
		}
	}
	return nil
}

// pendingSuccessorIncludes tells whether a provision still waits for its successor, and that
// reshare has this node as a holder, under the key that was approved. Before
// [parentMustSucceedSince], only a provision that had succeeded counted.
func (t *txn) pendingSuccessorIncludes(c *Ceremony, id dkek.NodeID) bool {
	counts := c.Outcome == OutcomeSuccess || c.Outcome == OutcomeOpen && t.clusterVersion() >= parentMustSucceedSince
	if c.Kind != CeremonyProvision || !counts || t.now > c.Expires {
		return false
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil || o.Successor == nil || !slices.ContainsFunc(o.Successor.Holders, func(h dkek.Holder) bool { return h.Node == id }) {
		return false
	}
	proven, ok := t.ProvenSharing()
	return ok && proven.Ref() == o.Source && !t.hasSuccessor(c.ID)
}

// startSharing checks a plan against the members and uses up its epoch and attempt.
func (t *txn) startSharing(o *CeremonyRequest, row *Ceremony) *Error {
	cluster, plan := t.cluster(), o.Plan
	if plan.Cluster != cluster.ID {
		return refuse(Conflict, "plan of another cluster")
	}
	// Only the next number is legal: if numbers could be left out, one Open could use
	// them all up.
	again := plan.Epoch == cluster.Epoch && plan.Attempt == cluster.Attempt+1
	if next := plan.Epoch == cluster.Epoch+1 && plan.Attempt == 1; !again && !next {
		return refuse(Conflict, "epoch %d attempt %d: the highest so far is %d.%d, and the next attempt or epoch follows it",
			plan.Epoch, plan.Attempt, cluster.Epoch, cluster.Attempt)
	}
	if least := cluster.Policy.LeastThreshold(len(plan.Holders)); plan.Threshold < least {
		return refuse(NotAllowed, "threshold %d of %d holders: at least %d", plan.Threshold, len(plan.Holders), least)
	}
	var holders []dkek.NodeID
	for _, h := range plan.Holders {
		if m, ok := t.Member(h.Node); !ok || m.Holder() != h {
			return refuse(NotAllowed, "holder %v is not a member with this key", h.Node)
		}
		holders = append(holders, h.Node)
	}
	for _, c := range t.listOpenCeremonies() {
		if c.Kind.dealsSharing() {
			return ceremonyInProgressError(c, "a sharing is dealt")
		}
	}
	for _, d := range plan.Dealers {
		if m, ok := t.Member(d.Node); !ok || m.Holder() != d {
			return refuse(NotAllowed, "dealer %v is not a member with this key", d.Node)
		}
		if !slices.Contains(holders, d.Node) {
			holders = append(holders, d.Node)
		}
	}
	slices.SortFunc(holders, func(a, b dkek.NodeID) int { return bytes.Compare(a[:], b[:]) })
	row.Holders = holders
	t.putRow(&SharingRow{Plan: *plan, Ceremony: o.Ceremony, Status: SharingDealing})
	t.updateCluster(func(c *Cluster) { c.Epoch, c.Attempt = plan.Epoch, plan.Attempt })
	return nil
}

// prepareProvisionOrDrill checks a provision or a drill. It has one target, and takes shares of
// the sharing in force. A drill may also take shares of a staged sharing, to prove it. While a
// rewrap is due, a provision may take those of the former DKEK.
func (t *txn) prepareProvisionOrDrill(o *CeremonyRequest, row *Ceremony) *Error {
	source, ok := t.Sharing(o.Source.Epoch, o.Source.Attempt)
	if !ok || source.Ref() != o.Source && (source.Status != SharingStaged || source.Hash != o.Source.Hash) {
		return refuse(Conflict, "the Open's source is not a sharing of this cluster")
	}
	ofFormer := source.Status == SharingFormer && t.RewrapDue() && o.Kind == CeremonyProvision && o.Successor == nil
	if source.Status != SharingProven && (source.Status != SharingStaged || o.Kind != CeremonyDrill) && !ofFormer {
		return refuse(Conflict, "sharing %d.%d is %s", o.Source.Epoch, o.Source.Attempt, source.Status)
	}
	for _, c := range t.listOpenCeremonies() {
		if c.Kind == o.Kind && slices.Contains(c.Recipients, row.Recipients[0]) {
			return ceremonyInProgressError(c, "shares go to this node")
		}
	}
	for _, h := range source.Plan.Holders {
		row.Holders = append(row.Holders, h.Node)
	}
	if o.Successor != nil {
		return t.checkSuccessor(o.Successor, source)
	}
	return nil
}

func (t *txn) checkSuccessor(s *Successor, source *SharingRow) *Error {
	n := len(s.Holders)
	if n == 0 || n > dkek.MaxHolders || s.Threshold > n || s.Threshold < t.cluster().Policy.LeastThreshold(n) {
		return refuse(BadRequest, "successor: threshold %d of %d holders", s.Threshold, n)
	}
	for i, h := range s.Holders {
		if m, ok := t.Member(h.Node); !ok || m.Holder() != h || h.Node == s.Replaced {
			return refuse(BadRequest, "successor: holder %v is not a member with this key, or the one replaced", h.Node)
		}
		if i > 0 && bytes.Compare(s.Holders[i-1].Node[:], h.Node[:]) >= 0 {
			return refuse(BadRequest, "successor: want holders distinct and ascending by node")
		}
	}
	if !isZeroNodeID(s.Replaced) && !source.hasHolder(s.Replaced) {
		return refuse(BadRequest, "successor: %v, which is replaced, holds nothing", s.Replaced)
	}
	return nil
}

// ceremonyInProgressError refuses a ceremony because another one, c, does what can only be done once
// at a time.
func ceremonyInProgressError(c *Ceremony, what string) *Error {
	return refuse(WrongState, "%s in ceremony %v: wait for its end, or end it (nodectl ceremony deny %v)", what, c.ID, c.ID)
}

func (t *txn) checkOperatorChangeRequest(o *CeremonyRequest, _ *Ceremony) *Error {
	set := OperatorSet{Cluster: o.Cluster, Number: o.Govern.Number + 1, Approvals: o.Proposal.Approvals, Operators: o.Proposal.Operators}
	if err := set.validate(); err != nil {
		return err
	}
	if err := o.Proposal.Policy.validate(); err != nil {
		return err
	}
	if err := t.checkEndsDualControl(o.Proposal); err != nil {
		return err
	}
	if err := t.checkEndsRequireAudit(o.Proposal); err != nil {
		return err
	}
	if err := t.checkOperatorsNotMembers(set.Operators); err != nil {
		return err
	}
	if err := t.operatorChangeQuota().checkCapacity(); err != nil {
		return err
	}
	for _, c := range t.listOpenCeremonies() {
		if c.Kind != CeremonyOperatorChange {
			continue
		}
		// Each operator has a place of their own. The first change that is approved voids the others.
		if other, err := parseCeremonyRequest(c.Open); err != nil || t.clusterVersion() < vetoOverrideSince || t.requestingOperatorName(other) == t.requestingOperatorName(o) {
			return ceremonyInProgressError(c, "the operators are changed")
		}
	}
	return nil
}
