package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file checks the outcome with which a member closes a ceremony, and applies its consequences.
//
// Most of the consequences concern sharings. A create or a reshare deals a new sharing, which is
// "staged" once every holder has its share. Recipients then load shares into their devices and
// report the resulting check value (KCV), either in the same ceremony or in a later drill. When a
// ceremony succeeds and [txn.canActivateSharing] holds, the sharing becomes the current one.

// CeremonyClose is the command that closes a ceremony. The outcome must be one of these:
//
//   - [OutcomeSuccess] or [OutcomeUnproven], if the replicated state bears that outcome out.
//   - [OutcomeExpired], after the ceremony's expiry time.
//   - [OutcomeFailed] or [OutcomeLost], signed by a member for which [Ceremony.MayGiveUp] is true.
//     While the ceremony's new sharing is staged, the signer must be a recipient.
//
// A key export is special: until it expires, it is closed as a success again each time the key is
// fetched, so that every fetch is audited. The signer must propose such a repetition itself.
type CeremonyClose struct {
	Signed Signed `cbor:"1,keyasint"` // a [CloseStatement], signed under [DomainClose]
}

// A CloseStatement is a member's statement of how a ceremony ended.
type CloseStatement struct {
	Cluster  dkek.ClusterID `cbor:"1,keyasint"`
	Ceremony CeremonyID     `cbor:"2,keyasint"`
	Node     dkek.NodeID    `cbor:"3,keyasint"` // the member that signs the statement
	Outcome  Outcome        `cbor:"4,keyasint"`
	Detail   string         `cbor:"5,keyasint,omitempty"` // explanation of the outcome
}

// Kind returns [KindCeremonyClose].
func (*CeremonyClose) Kind() Kind { return KindCeremonyClose }

func (cmd *CeremonyClose) apply(t *txn) (Value, *Error) {
	var stmt CloseStatement
	if err := cmd.Signed.decodeUnverified(&stmt); err != nil {
		return Value{}, err
	}
	c, err := t.requireClosableCeremony(&stmt)
	if err != nil {
		return Value{}, err
	}
	signer, err := t.lookupMember(stmt.Node)
	if err != nil {
		return Value{}, err
	}
	if err := verifyMessage(signer.Public, DomainClose, cmd.Signed.Statement, cmd.Signed.Signature); err != nil {
		return Value{}, err
	}
	if stmt.Cluster != t.cluster().ID {
		return Value{}, refuse(Conflict, "statement of another cluster")
	}
	if err := validateText("detail", stmt.Detail, MaxReasonLen); err != nil {
		return Value{}, err
	}
	if err := t.checkCloseOutcome(c, &stmt); err != nil {
		return Value{}, err
	}

	if c.Outcome != OutcomeOpen {
		// The key of a completed export is being fetched again. If any member could propose this,
		// it could replay one signed statement to record any number of fetches.
		if err := t.requireNode(stmt.Node); err != nil { // the signer must be the proposer
			return Value{}, err
		}
		t.auditKeyExport(c, stmt.Detail)
		return Value{}, nil
	}

	detail := stmt.Detail
	if stmt.Outcome == OutcomeFailed {
		detail += t.kcvFailureDetail(c, signer)
	}
	t.closeCeremony(c, stmt.Outcome, detail)
	return Value{}, nil
}

// requireClosableCeremony returns the ceremony that stmt refers to. The ceremony must be open,
// unless stmt repeats the success of a key export.
func (t *txn) requireClosableCeremony(stmt *CloseStatement) (*Ceremony, *Error) {
	c, err := t.requireOpenCeremony(stmt.Ceremony)
	if err != nil && err.Code == WrongState && stmt.Outcome == OutcomeSuccess {
		// WrongState means that the ceremony exists, but is closed.
		closed, _ := t.Ceremony(stmt.Ceremony)
		if closed.Kind == CeremonyKeyExport && closed.Outcome == OutcomeSuccess {
			return closed, nil
		}
	}
	return c, err
}

// kcvFailureDetail returns text to append to the detail of a failed create or rekey. It returns ""
// for any other ceremony, and if no device has reported.
//
// The check value of a newly generated DKEK is fixed by the first report. If the ceremony then
// fails, the first reporter or the member that gave up may have lied, so the text names both.
func (t *txn) kcvFailureDetail(c *Ceremony, gaveUp *Member) string {
	sharing, err := t.sharingDealtBy(c)
	if err != nil || len(c.Reports) == 0 {
		return ""
	}
	if c.Kind != CeremonyCreate && !sharing.Plan.IsRekey() {
		return ""
	}
	return fmt.Sprintf(" (given up by %s; check value %v %s)", gaveUp.Name, sharing.KCV, t.describeKCVSource(sharing))
}

// checkCloseOutcome checks that the signer of stmt may close c with the stated outcome.
func (t *txn) checkCloseOutcome(c *Ceremony, stmt *CloseStatement) *Error {
	switch stmt.Outcome {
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
		if !c.MayGiveUp(stmt.Node) {
			return refuse(NotAllowed, "only the opener, a recipient or a dealer gives a ceremony up")
		}
		if checkFailure := c.Kind.spec().checkFailure; checkFailure != nil {
			if err := checkFailure(t, c); err != nil {
				return err
			}
		}
		// Once the sharing is staged, every new holder has its share and the dealers are no longer needed.
		// A dealer that restarts with a stale state does not know this, and must not abort the ceremony.
		sharing, err := t.sharingDealtBy(c)
		if err == nil && sharing.Status == SharingStaged && !slices.Contains(c.Recipients, stmt.Node) {
			return refuse(WrongState,
				"every holder of ceremony %v has its share: only they say that it failed or is lost", c.ID)
		}
		return nil
	}
	return refuse(BadRequest, "outcome %.40q: want success, unproven, failed, lost or expired", stmt.Outcome)
}

// MayGiveUp reports whether a member's role in c allows it to close c as failed or lost.
//
// The opener may do so. So may the members that have part of the ceremony only in memory, and
// would lose it in a restart: the recipients, which have a decryption key, and in a create, reshare
// or escrow the nodes that deal shares or write files, which c.Holders includes.
func (c *Ceremony) MayGiveUp(id dkek.NodeID) bool {
	if id == c.Opener || slices.Contains(c.Recipients, id) {
		return true
	}
	return c.Kind.spec().holdersMayGiveUp && slices.Contains(c.Holders, id)
}

// checkUnprovenOutcome checks that c is a reshare that has gone as far as it can without proving
// its sharing: the sharing is staged, at least one holder has no device in which to prove it, and
// all other holders have reported.
func (t *txn) checkUnprovenOutcome(c *Ceremony) *Error {
	sharing, err := t.sharingDealtBy(c)
	if err != nil || c.Kind != CeremonyReshare || sharing.Status != SharingStaged {
		return refuse(WrongState, "ceremony %v has no staged reshare", c.ID)
	}
	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}

	reporters := c.reporters()
	deviceMissing := false
	for _, id := range c.Recipients {
		recipient, err := req.Recipient(id)
		if err != nil {
			return refuse(BadRequest, "%v", err)
		}
		if recipient.DeviceKind == NoDevice {
			deviceMissing = true
		} else if !reporters[id] {
			return refuse(WrongState, "node %v has a device and has not reported", id)
		}
	}
	if !deviceMissing {
		return refuse(WrongState, "every holder of ceremony %v has a device to prove it", c.ID)
	}
	return nil
}

// checkSuccessOutcome checks that c has not expired and that the state shows it to be complete.
// What counts as complete depends on the kind of ceremony.
func (t *txn) checkSuccessOutcome(c *Ceremony) *Error {
	if t.now > c.Expires {
		return refuse(Expired, "ceremony %v has expired", c.ID)
	}
	if checkSuccess := c.Kind.spec().checkSuccess; checkSuccess != nil {
		return checkSuccess(t, c)
	}
	return refuse(WrongState, "a %s is closed by its approval", c.Kind)
}

// checkSharingComplete is the success check of a create or a reshare. Every holder must have
// acknowledged its share and reported, and the reports must prove the new sharing.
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

	// The reports of some holders can suffice as proof, but each holder must have sent its own. After
	// a create, its own device must have the DKEK. After a reshare, it erases its old share only if it
	// has itself reported on the new sharing.
	reporters := c.reporters()
	for _, id := range c.Recipients {
		if !reporters[id] {
			return refuse(WrongState, "node %v has not reported", id)
		}
	}
	return t.checkRekeyActivation(sharing)
}

// checkRecipientReported is the success check of a provision or a drill, which have one recipient.
func (*txn) checkRecipientReported(c *Ceremony) *Error {
	if !c.reporters()[c.Recipients[0]] {
		return refuse(WrongState, "the device has not reported the check value")
	}
	return nil
}

// rejectExplicitSuccess is the success check of the ceremonies that grant a permission. They are
// closed when that permission is used up, so no member may close them as a success.
func (*txn) rejectExplicitSuccess(c *Ceremony) *Error {
	return refuse(WrongState, "a %s is closed by its last use", c.Kind)
}

// closeCeremony records the outcome of c, and applies its consequences for the sharing that c dealt
// or took shares from. It adds extraAttrs to the audit record. The caller must have checked that
// the outcome is allowed.
func (t *txn) closeCeremony(c *Ceremony, outcome Outcome, detail string, extraAttrs ...auditAttrs) {
	closed := *c
	closed.Outcome, closed.Detail = outcome, sanitiseText(detail)
	closed.Closed, closed.ClosedAt = t.logIndex, t.now
	t.putRow(&closed)
	t.auditCeremony("ceremony close", c, string(outcome)+" "+detail,
		slices.Concat(extraAttrs...).
			with("result", string(outcome)).
			with("approved_by", t.formatSigners(c.Approvals)...))
	if onSuccess := c.Kind.spec().onSuccess; outcome == OutcomeSuccess && onSuccess != nil {
		onSuccess(t, c, detail)
	}

	sharing, err := t.subjectSharing(&closed)
	if err != nil {
		return // c involves no sharing, or the sharing has been evicted
	}
	t.settleSharing(&closed, sharing)
	if closed.makesReshareDue(sharing) {
		t.updateCluster(func(cluster *Cluster) { cluster.ReshareDue = closed.reshareDueReason() })
	}
}

// settleSharing activates or drops a sharing if the outcome of c calls for it. c has just been
// closed, and either dealt the sharing or took shares from it.
func (t *txn) settleSharing(c *Ceremony, sharing *SharingRow) {
	if !c.Kind.dealsSharing() {
		// A drill may have supplied the last report that a staged sharing was missing.
		if c.Outcome == OutcomeSuccess && t.canActivateSharing(sharing) {
			t.activateSharing(sharing)
		}
		return
	}

	isStagedReshare := c.Kind == CeremonyReshare && sharing.Status == SharingStaged
	switch {
	case sharing.Status == SharingProven:
		// A drill has already made the sharing current.
	case c.Outcome == OutcomeSuccess:
		t.activateSharing(sharing)
	case c.Outcome == OutcomeUnproven, c.Outcome == OutcomeExpired && isStagedReshare:
		// The sharing stays staged, so that a drill can prove it.
	default:
		t.dropSharing(sharing)
	}
}

// canActivateSharing reports whether s is staged and meets all conditions for becoming current.
func (t *txn) canActivateSharing(s *SharingRow) bool {
	if s.Status != SharingStaged {
		return false
	}
	return s.hasProvingReports() && s.allHoldersReported() && t.checkRekeyActivation(s) == nil
}

// makesReshareDue reports whether the closed ceremony c leaves released shares unaccounted for, so
// that the operators should replace them. c either dealt the sharing or took shares from it.
func (c *Ceremony) makesReshareDue(sharing *SharingRow) bool {
	if !c.endedUnsuccessfully() || len(c.Releases) == 0 {
		return false
	}
	// A reshare would not affect the shares of a DKEK that c itself was to introduce, or those of
	// the former DKEK.
	dealsNewDKEK := c.Kind == CeremonyCreate || (c.Kind.dealsSharing() && sharing.Plan.IsRekey())
	return !dealsNewDKEK && sharing.Status != SharingFormer
}

// endedUnsuccessfully reports whether c was closed with an outcome other than success or unproven.
func (c *Ceremony) endedUnsuccessfully() bool {
	return c.Outcome != OutcomeOpen && c.Outcome != OutcomeSuccess && c.Outcome != OutcomeUnproven
}

// reshareDueReason returns the text for [Cluster.ReshareDue] that names c as the cause.
func (c *Ceremony) reshareDueReason() string {
	return "ceremony " + c.ID.String() + " ended as " + string(c.Outcome) + " after shares had been released"
}

// carryReshareDueSince is the first command version in which a reshare can still be due after a new
// sharing has become current. In earlier versions, a new sharing clears [Cluster.ReshareDue].
const carryReshareDueSince = 3

// findReshareDueReason returns the value of [Cluster.ReshareDue] for a sharing that has just become
// current. That is "", unless an unsuccessful ceremony released whole shares of this very sharing to
// a node that did not report in that ceremony. Those shares are unaccounted for, and are now valid.
func (t *txn) findReshareDueReason(current *SharingRow) string {
	if t.clusterVersion() < carryReshareDueSince {
		return ""
	}
	for c := range t.Ceremonies() {
		sharing, err := t.subjectSharing(c)
		if err != nil || sharing.Hash != current.Hash || !c.endedUnsuccessfully() {
			continue
		}
		reporters := c.reporters()
		for _, release := range c.Releases {
			// ReleaseGather is the release of a whole share, as opposed to a dealt sub-share.
			if release.Purpose == ReleaseGather && !reporters[release.Recipient] {
				return c.reshareDueReason()
			}
		}
	}
	return ""
}

// closeSupersededCeremonies is called when a sharing has just become current. It voids the open
// ceremonies that still need shares of a different sharing. If the reshare that dealt the current
// sharing is still open, it closes that reshare as a success.
func (t *txn) closeSupersededCeremonies(current *SharingRow) {
	for _, c := range t.listOpenCeremonies() {
		req, err := parseCeremonyRequest(c.Open)
		if err != nil || req.Source == (SharingRef{}) || req.Source.Hash == current.Hash {
			continue
		}
		// The reshare that dealt the current sharing is still open if a drill completed the proof.
		if c.ID == current.Ceremony {
			t.closeCeremony(c, OutcomeSuccess, "a drill has proven it")
			continue
		}
		// A ceremony that already passes its success check needs no more shares. It is left for a member
		// to close, provided that its source had been the current sharing and was not merely staged.
		source, ok := t.Sharing(req.Source.Epoch, req.Source.Attempt)
		wasCurrent := ok && (source.Status == SharingSuperseded || source.Status == SharingFormer)
		if wasCurrent && t.checkSuccessOutcome(c) == nil {
			continue
		}
		t.closeCeremony(c, OutcomeVoid,
			fmt.Sprintf("it takes shares of epoch %d, and those of epoch %d came into force: open it again",
				req.Source.Epoch, current.Plan.Epoch))
	}
}
