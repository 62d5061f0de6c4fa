package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file checks the outcome with which a member closes a ceremony, and applies its consequences.
//
// Most of the consequences concern sharings. A create (the ceremony that creates the first DKEK) or a
// reshare deals a new sharing, which is "staged" once every holder has its share. Each holder then
// loads a threshold of the shares into a device and reports the resulting check value (KCV), either in
// the same ceremony or in a later drill. These reports prove the sharing. When a ceremony succeeds and
// [txn.canActivateSharing] holds, the sharing becomes the current one, and gets the status [SharingProven].
//
// The "recipients" of a ceremony are the nodes that receive shares in it. In a create or a reshare,
// they are the holders of the new sharing. A ceremony's "source" is the existing sharing from which it
// takes shares.

// CeremonyClose is the command that closes a ceremony. The outcome must be one of these:
//
//   - [OutcomeSuccess] or [OutcomeUnproven], if the replicated state bears that outcome out.
//   - [OutcomeExpired], after the ceremony's expiry time.
//   - [OutcomeFailed] or [OutcomeLost], signed by a member for which [Ceremony.MayGiveUp] is true.
//     While the ceremony's new sharing is staged, the signer must be a recipient.
//
// A key export is special, because the key can be fetched repeatedly until the ceremony expires. For
// each fetch, a member sends this command again with [OutcomeSuccess], which adds an audit record.
// Such a repeated command must be proposed by the member that signed it.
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
		return Value{}, refuse(Conflict,
			"malformed request: the request to close the ceremony was signed for another cluster")
	}
	if err := validateText("detail", stmt.Detail, MaxReasonLen); err != nil {
		return Value{}, err
	}
	if err := t.checkCloseOutcome(c, &stmt); err != nil {
		return Value{}, err
	}

	if c.Outcome != OutcomeOpen {
		// Only a key export gets here after it was closed: its key is being fetched again. If members other
		// than the signer could propose this, they could replay the statement to record false fetches.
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
// Nobody knows the check value of a newly generated DKEK in advance, so the first report defines it.
// If another member then gives up, for example because its device shows a different value, either of
// the two members may have lied. The text therefore names both.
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
			return refuse(WrongState, "ceremony %v has not expired yet, so it cannot be closed as expired: "+
				"if this recurs, check the nodes' clocks", c.ID)
		}
		return nil

	case OutcomeFailed, OutcomeLost:
		if !c.MayGiveUp(stmt.Node) {
			return refuse(NotAllowed, "node %v has no role in ceremony %v that lets it abort the ceremony: "+
				"only an operator can cancel it", stmt.Node, c.ID)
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
				"only the new share holders can abort ceremony %v, because all of them have received their shares; "+
					"the ceremony continues",
				c.ID)
		}
		return nil
	}
	return refuse(BadRequest,
		"malformed request: invalid ceremony outcome %.40q: must be success, unproven, failed, lost or expired",
		stmt.Outcome)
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
		return refuse(WrongState,
			"malformed request: cannot close ceremony %v as unproven: "+
				"it is not a reshare whose new shares await verification", c.ID)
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
			return refuse(WrongState,
				"cannot close ceremony %v yet: node %v has a device, but has not verified the new shares; "+
					"wait, and check that the node is online", c.ID, id)
		}
	}
	if !deviceMissing {
		return refuse(WrongState,
			"cannot close ceremony %v as unproven: every share holder has a device to verify the new shares; "+
				"the ceremony stays open", c.ID)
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
	return refuse(WrongState, "malformed request: a %s ceremony completes automatically when it is approved, "+
		"and cannot be closed as a success", c.Kind)
}

// checkSharingComplete is the success check of a create or a reshare. Every holder must have
// acknowledged its share and reported a check value, and the reports must prove the new sharing.
func (t *txn) checkSharingComplete(c *Ceremony) *Error {
	sharing, err := t.sharingDealtBy(c)
	if err != nil {
		return err
	}
	if sharing.Status != SharingStaged {
		return refuse(WrongState, "the ceremony is incomplete: "+
			"not all DKEK shares of set %d.%d have been distributed and acknowledged (status: %s); "+
			"wait, and check that the share holders are online",
			sharing.Plan.Epoch, sharing.Plan.Attempt, sharing.Status)
	}
	if !sharing.hasProvingReports() {
		return refuse(WrongState,
			"the ceremony is incomplete: not all DKEK shares of set %d.%d have been verified in a device yet",
			sharing.Plan.Epoch, sharing.Plan.Attempt)
	}

	// The reports of some holders can suffice as proof, but every holder must have reported anyway. In a
	// create, the report shows that the holder's own device has the DKEK. In a reshare, a holder erases
	// its old share only if it has itself reported on the new sharing.
	reporters := c.reporters()
	for _, id := range c.Recipients {
		if !reporters[id] {
			return refuse(WrongState, "the ceremony is incomplete: node %v has not reported a key check value; "+
				"wait, and check that the node and its device are online", id)
		}
	}

	// If the sharing replaces or retires a DKEK, check again that doing so is safe. Since the ceremony was
	// opened, a member may for example have reported a device whose keys cannot be rewrapped.
	return t.checkRekeyActivation(sharing)
}

// checkRecipientReported is the success check of a provision or a drill, which have one recipient.
func (*txn) checkRecipientReported(c *Ceremony) *Error {
	if !c.reporters()[c.Recipients[0]] {
		return refuse(WrongState, "the ceremony is incomplete: node %v has not reported a key check value; "+
			"wait, and check that the node and its device are online", c.Recipients[0])
	}
	return nil
}

// rejectExplicitSuccess is the success check of the ceremonies that grant a permission. They are
// closed when that permission is used up, so no member may close them as a success.
func (*txn) rejectExplicitSuccess(c *Ceremony) *Error {
	return refuse(WrongState, "malformed request: "+
		"a %s ceremony completes automatically after its last approved operation, and cannot be closed as a success",
		c.Kind)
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

	sharing, err := t.subjectSharing(&closed) // the sharing that c dealt, or else its source
	if err != nil {
		return // c involves no sharing, or the sharing has been evicted
	}
	t.settleSharing(&closed, sharing)
	if closed.makesReshareDue(sharing) {
		t.updateCluster(func(cluster *Cluster) { cluster.ReshareDue = closed.reshareDueReason() })
	}
}

// settleSharing activates a sharing (makes it current) or drops it (abandons it) if the outcome of c
// calls for that. c has just been closed, and either dealt the sharing or took shares from it.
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

// makesReshareDue reports whether the operators should replace the shares because of the closed
// ceremony c, which either dealt the sharing or took shares from it.
//
// If a ceremony ends unsuccessfully after holders have released shares, nobody knows what became of
// those shares. A reshare makes them useless, because old shares cannot be combined with new ones.
func (c *Ceremony) makesReshareDue(sharing *SharingRow) bool {
	if !c.endedUnsuccessfully() || len(c.Releases) == 0 {
		return false
	}
	// A reshare replaces only the shares of the current DKEK. It does not help if the released shares
	// belong to a new DKEK that c failed to introduce, or to the former DKEK that a rekey has replaced.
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
// current. The result is normally "", because shares that were released from older sharings no longer
// matter.
//
// However, holders also release shares of the new sharing before it is current, in order to prove it.
// Such a ceremony may have ended unsuccessfully, without a report from the node that was to receive the
// shares. Nobody knows what became of them, so the result names that ceremony.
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
		// A ceremony that already passes its success check needs no more shares, so it stays open for a
		// member to close. It is still voided if its source never was the current sharing.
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
