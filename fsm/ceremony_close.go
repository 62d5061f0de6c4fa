package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// CeremonyClose ends a ceremony: a [CloseStatement] signed by a member, domain
// [DomainClose]. Success is legal only where the state's own conditions hold, expired only
// after the expiry. Failed and lost are legal only from members that [Ceremony.MayGiveUp]
// allows; once every holder has its share of a new sharing, only from the recipients.
//
// A key export succeeds each time that the key is handed out, until it expires. After
// the first time, the member that handed it out must propose the command itself.
type CeremonyClose struct {
	Signed Signed `cbor:"1,keyasint"`
}

// CloseStatement is a member's statement of how a ceremony ended.
type CloseStatement struct {
	Cluster  dkek.ClusterID `cbor:"1,keyasint"`
	Ceremony CeremonyID     `cbor:"2,keyasint"`
	Node     dkek.NodeID    `cbor:"3,keyasint"`
	Outcome  Outcome        `cbor:"4,keyasint"`
	Detail   string         `cbor:"5,keyasint,omitempty"`
}

func (*CeremonyClose) Kind() Kind { return KindCeremonyClose }

func (b *CeremonyClose) apply(t *txn) (Value, *Error) {
	var s CloseStatement
	if err := b.Signed.decodeUnverified(&s); err != nil {
		return Value{}, err
	}
	c, err := t.requireClosableCeremony(&s)
	if err != nil {
		return Value{}, err
	}
	m, err := t.lookupMember(s.Node)
	if err != nil {
		return Value{}, err
	}
	if err := verifyMessage(m.Public, DomainClose, b.Signed.Statement, b.Signed.Signature); err != nil {
		return Value{}, err
	}
	if s.Cluster != t.cluster().ID {
		return Value{}, refuse(Conflict, "statement of another cluster")
	}
	if err := validateText("detail", s.Detail, MaxReasonLen); err != nil {
		return Value{}, err
	}
	if err := t.checkCloseOutcome(c, &s); err != nil {
		return Value{}, err
	}
	if c.Outcome != OutcomeOpen {
		if err := t.requireNode(s.Node); err != nil {
			return Value{}, err // else one signed statement would do for any number of fetches
		}
		t.auditKeyExport(c, s.Detail)
		return Value{}, nil
	}
	detail := s.Detail
	if s.Outcome == OutcomeFailed {
		detail += t.kcvFailureDetail(c, m)
	}
	t.closeCeremony(c, s.Outcome, detail)
	return Value{}, nil
}

// requireClosableCeremony returns a ceremony that is open, or a key export that succeeded before and
// hands its key out again.
func (t *txn) requireClosableCeremony(s *CloseStatement) (*Ceremony, *Error) {
	c, err := t.requireOpenCeremony(s.Ceremony)
	if err != nil && err.Code == WrongState && s.Outcome == OutcomeSuccess {
		if c, _ := t.Ceremony(s.Ceremony); c.Kind == CeremonyKeyExport && c.Outcome == OutcomeSuccess {
			return c, nil
		}
	}
	return c, err
}

// kcvFailureDetail says who gave up a failed create and who reported its check value first.
// One of the two may have lied: the first report fixed the check value.
func (t *txn) kcvFailureDetail(c *Ceremony, by *Member) string {
	sharing, err := t.sharingDealtBy(c)
	if err != nil || c.Kind != CeremonyCreate && !sharing.Plan.IsRekey() || len(c.Reports) == 0 {
		return ""
	}
	return fmt.Sprintf(" (given up by %s; check value %v %s)", by.Name, sharing.KCV, t.describeKCVSource(sharing))
}

func (t *txn) checkCloseOutcome(c *Ceremony, s *CloseStatement) *Error {
	switch s.Outcome {
	case OutcomeSuccess:
		return t.checkSuccessOutcome(c)
	case OutcomeUnproven:
		return t.checkUnprovenOutcome(c)
	case OutcomeExpired:
		if t.now <= c.Expires {
			return refuse(WrongState, "ceremony %v has not expired yet", c.ID)
		}
		return nil
	case OutcomeFailed, OutcomeLost:
		if !c.MayGiveUp(s.Node) {
			return refuse(NotAllowed, "only the opener, a recipient or a dealer gives a ceremony up")
		}
		if mayFail := c.Kind.spec().checkFailure; mayFail != nil {
			if err := mayFail(t, c); err != nil {
				return err
			}
		}
		sharing, err := t.sharingDealtBy(c)
		if err == nil && sharing.Status == SharingStaged && !slices.Contains(c.Recipients, s.Node) {
			return refuse(WrongState, "every holder of ceremony %v has its share: only they say that it failed or is lost", c.ID)
		}
		return nil
	}
	return refuse(BadRequest, "outcome %.40q: want success, unproven, failed, lost or expired", s.Outcome)
}

// MayGiveUp tells whether a member may say that a ceremony failed or is lost. The
// opener may, and so may members that have a part of it only in memory: a recipient
// its key, a dealer what it dealt. At an escrow, the nodes that write files may too.
func (c *Ceremony) MayGiveUp(id dkek.NodeID) bool {
	deals := c.Kind.spec().holdersMayGiveUp
	return id == c.Opener || slices.Contains(c.Recipients, id) || deals && slices.Contains(c.Holders, id)
}

// checkUnprovenOutcome checks that a reshare cannot be proven while it is open: at least one
// holder has no device for it, and every holder that has one has reported.
func (t *txn) checkUnprovenOutcome(c *Ceremony) *Error {
	if sharing, err := t.sharingDealtBy(c); err != nil || c.Kind != CeremonyReshare || sharing.Status != SharingStaged {
		return refuse(WrongState, "ceremony %v has no staged reshare", c.ID)
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	reporters, without := c.reporters(), false
	for _, id := range c.Recipients {
		entry, err := o.Recipient(id)
		if err != nil {
			return refuse(BadRequest, "%v", err)
		}
		if entry.DeviceKind == NoDevice {
			without = true
		} else if !reporters[id] {
			return refuse(WrongState, "node %v has a device and has not reported", id)
		}
	}
	if !without {
		return refuse(WrongState, "every holder of ceremony %v has a device to prove it", c.ID)
	}
	return nil
}

// checkSuccessOutcome checks that the recorded rows show that a ceremony reached its end.
func (t *txn) checkSuccessOutcome(c *Ceremony) *Error {
	if t.now > c.Expires {
		return refuse(Expired, "ceremony %v has expired", c.ID)
	}
	if check := c.Kind.spec().checkSuccess; check != nil {
		return check(t, c)
	}
	return refuse(WrongState, "a %s is closed by its approval", c.Kind)
}

// checkSharingComplete checks that every holder of a new sharing has its share, and that devices have verified them.
func (t *txn) checkSharingComplete(c *Ceremony) *Error {
	sharing, err := t.sharingDealtBy(c)
	if err != nil {
		return err
	}
	if sharing.Status != SharingStaged {
		return refuse(WrongState, "sharing %d.%d is %s: dealings or acknowledgements are missing",
			sharing.Plan.Epoch, sharing.Plan.Attempt, sharing.Status)
	}
	if !sharing.hasProvingReports() {
		return refuse(WrongState, "sharing %d.%d is not proven: devices have not reported quorums with every holder",
			sharing.Plan.Epoch, sharing.Plan.Attempt)
	}
	reporters := c.reporters()
	for _, id := range c.Recipients {
		// At a create, each node's own device must be ready. At a reshare, a
		// holder erases its old share only after its own report.
		if !reporters[id] {
			return refuse(WrongState, "node %v has not reported", id)
		}
	}
	return t.checkRekeyActivation(sharing)
}

func (*txn) checkRecipientReported(c *Ceremony) *Error {
	if !c.reporters()[c.Recipients[0]] {
		return refuse(WrongState, "the device has not reported the check value")
	}
	return nil
}

func (*txn) rejectExplicitSuccess(c *Ceremony) *Error {
	return refuse(WrongState, "a %s is closed by its last use", c.Kind)
}

// closeCeremony ends a ceremony and does everything that follows from it. The caller
// has checked that the outcome is legal. more is for the audit record.
func (t *txn) closeCeremony(c *Ceremony, outcome Outcome, detail string, more ...auditAttrs) {
	next := *c
	next.Outcome, next.Detail, next.Closed, next.ClosedAt = outcome, sanitiseText(detail), t.logIndex, t.now
	t.putRow(&next)
	t.auditCeremony("ceremony close", c, string(outcome)+" "+detail,
		slices.Concat(more...).with("result", string(outcome)).with("approved_by", t.formatSigners(c.Approvals)...))
	if onSuccess := c.Kind.spec().onSuccess; outcome == OutcomeSuccess && onSuccess != nil {
		onSuccess(t, c, detail)
	}
	sharing, err := t.subjectSharing(&next)
	if err != nil {
		return
	}
	deals := c.Kind.dealsSharing()
	switch {
	case deals && sharing.Status == SharingProven:
		// A drill has brought it into force.
	case outcome == OutcomeSuccess && (deals || sharing.Status == SharingStaged && sharing.hasProvingReports() && sharing.allHoldersReported() &&
		t.checkRekeyActivation(sharing) == nil):
		t.activateSharing(sharing)
	case deals && outcome == OutcomeUnproven, deals && outcome == OutcomeExpired && c.Kind == CeremonyReshare && sharing.Status == SharingStaged:
		// It stays staged: a drill may prove it.
	case deals:
		t.dropSharing(sharing)
	}
	if next.endedUnsuccessfully() && len(c.Releases) > 0 && c.Kind != CeremonyCreate && !(deals && sharing.Plan.IsRekey()) && sharing.Status != SharingFormer {
		t.updateCluster(func(cluster *Cluster) { cluster.ReshareDue = next.reshareDueReason() })
	}
}

// endedUnsuccessfully tells whether a ceremony ended without reaching its purpose.
func (c *Ceremony) endedUnsuccessfully() bool {
	return c.Outcome != OutcomeOpen && c.Outcome != OutcomeSuccess && c.Outcome != OutcomeUnproven
}

func (c *Ceremony) reshareDueReason() string {
	return "ceremony " + c.ID.String() + " ended as " + string(c.Outcome) + " after shares had been released"
}

// carryReshareDueSince is the first command version that uses findReshareDueReason.
const carryReshareDueSince = 3

// findReshareDueReason looks for a ceremony that came to nothing, and in which shares of
// this sharing went to a node that never reported on them. It returns a description of
// that ceremony, or "". Once the sharing comes into force, those shares are in force too.
func (t *txn) findReshareDueReason(s *SharingRow) string {
	if t.clusterVersion() < carryReshareDueSince {
		return ""
	}
	for c := range t.Ceremonies() {
		if of, err := t.subjectSharing(c); err != nil || of.Hash != s.Hash || !c.endedUnsuccessfully() {
			continue
		}
		reporters := c.reporters()
		if slices.ContainsFunc(c.Releases, func(r ReleaseRecord) bool { return r.Purpose == ReleaseGather && !reporters[r.Recipient] }) {
			return c.reshareDueReason()
		}
	}
	return ""
}

// closeSupersededCeremonies ends the ceremonies that take shares of a sharing other than s, which
// has just come into force. Holders do not release those shares any more, and erase
// them. A ceremony that already has all that it needs may go on to its end.
func (t *txn) closeSupersededCeremonies(s *SharingRow) {
	for _, c := range t.listOpenCeremonies() {
		o, err := parseCeremonyRequest(c.Open)
		if err != nil || o.Source == (SharingRef{}) || o.Source.Hash == s.Hash {
			continue
		}
		if c.ID == s.Ceremony {
			t.closeCeremony(c, OutcomeSuccess, "a drill has proven it")
			continue
		}
		source, ok := t.Sharing(o.Source.Epoch, o.Source.Attempt)
		if ok && (source.Status == SharingSuperseded || source.Status == SharingFormer) && t.checkSuccessOutcome(c) == nil {
			continue
		}
		t.closeCeremony(c, OutcomeVoid,
			fmt.Sprintf("it takes shares of epoch %d, and those of epoch %d came into force: open it again", o.Source.Epoch, s.Plan.Epoch))
	}
}
