package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// A faulty or malicious dealer can deal shares that do not yield the DKEK, so a new sharing must be
// proven before it replaces the current one. To that end, nodes combine the shares of a quorum in a
// device and sign a report of the resulting check value (KCV). In this file, a quorum is a set of
// exactly as many holders as the sharing's threshold; it is unrelated to the Raft quorum.
//
// [QuorumsProveSharing] defines which quorums are enough. The state machine collects the reports,
// but holders do not trust it: before erasing an older share, they check the signatures themselves
// with [VerifyReports] and [VerifyAcks].

// DeviceProof is the command that records a report in its ceremony. The reporter must be one of the
// ceremony's recipients, the nodes to which shares are released. A duplicate changes nothing.
//
// A report about a staged sharing is also added to the sharing's row, where it counts towards the
// proof. That is skipped if the row already has an equivalent report, or has reached its limit.
type DeviceProof struct {
	Signed Signed `cbor:"1,keyasint"` // a [ReportStatement], signed under [DomainReport]
}

// A ReportStatement is a node's statement that the shares of a quorum yielded a DKEK with a certain
// check value. The shares are normally combined in the device that the statement names.
//
// The exception is a rewrap, the ceremony that wraps all keys under the new DKEK after a rekey. It
// combines the shares in the node's memory, and its reports name a placeholder device.
type ReportStatement struct {
	Cluster      dkek.ClusterID `cbor:"1,keyasint"`
	Ceremony     CeremonyID     `cbor:"2,keyasint"`
	SharingHash  dkek.Hash      `cbor:"3,keyasint"`
	Node         dkek.NodeID    `cbor:"4,keyasint"` // the node that signs the report
	Quorum       []dkek.NodeID  `cbor:"5,keyasint"` // the holders whose shares were combined, ascending
	KCV          dkek.KCV       `cbor:"6,keyasint"` // the resulting check value
	DeviceKind   string         `cbor:"7,keyasint"`
	DeviceSerial string         `cbor:"8,keyasint"`
	Scratch      bool           `cbor:"9,keyasint,omitempty"` // whether a scratch device was used
}

// Kind returns [KindDeviceProof].
func (*DeviceProof) Kind() Kind { return KindDeviceProof }

func (cmd *DeviceProof) apply(t *txn) (Value, *Error) {
	var report ReportStatement
	if err := cmd.Signed.decodeUnverified(&report); err != nil {
		return Value{}, err
	}
	c, err := t.requireLiveCeremony(report.Ceremony) // open, approved and not expired
	if err != nil {
		return Value{}, err
	}
	sharing, err := t.verifyReport(cmd.Signed, &report, c)
	if err != nil {
		return Value{}, err
	}
	if isDuplicateReport(c.Reports, &report) {
		return Value{}, nil
	}
	if reportLimitReached(c.Reports, report.Node) {
		return Value{}, refuse(TooMany,
			"node %v has reached the limit of %d share verification reports in this ceremony",
			report.Node, MaxDeviceReportsPerNode)
	}

	updatedCeremony := *c
	updatedCeremony.Reports = append(slices.Clone(c.Reports), cmd.Signed)
	t.putRow(&updatedCeremony)

	// A staged sharing accumulates reports from the ceremony that dealt it and from later drills.
	if sharing.Status == SharingStaged &&
		!isDuplicateReport(sharing.Reports, &report) &&
		!reportLimitReached(sharing.Reports, report.Node) {
		updatedSharing := *sharing
		updatedSharing.KCV = report.KCV // a change only if the check value was still unknown
		updatedSharing.Reports = append(slices.Clone(sharing.Reports), cmd.Signed)
		t.putRow(&updatedSharing)
	}

	t.auditCeremony("device proof", c, report.DeviceKind+" "+report.DeviceSerial,
		newAttrs("member", t.formatNode(report.Node)).
			with("serial", report.DeviceSerial).
			with("kcv", report.KCV.String()))
	return Value{}, nil
}

// isDuplicateReport reports whether recorded contains a report by the same node on the same quorum.
// A second such report proves nothing new, even if it names a different device.
func isDuplicateReport(recorded []Signed, report *ReportStatement) bool {
	return slices.ContainsFunc(recorded, func(signed Signed) bool {
		var other ReportStatement
		if signed.decodeUnverified(&other) != nil {
			return false
		}
		return other.Node == report.Node && slices.Equal(other.Quorum, report.Quorum)
	})
}

// reportLimitReached reports whether another report by the given node would exceed a limit on recorded.
// Besides the overall limit, each node has its own, so that one node cannot crowd out the others.
func reportLimitReached(recorded []Signed, id dkek.NodeID) bool {
	count := 0
	for _, signed := range recorded {
		var report ReportStatement
		if signed.decodeUnverified(&report) == nil && report.Node == id {
			count++
		}
	}
	return count >= MaxDeviceReportsPerNode || len(recorded) >= MaxDeviceReports
}

// verifyReport checks that a report was signed by a recipient of c and is consistent with the sharing
// that it is about, which it returns. report is the decoded form of signed.
func (t *txn) verifyReport(signed Signed, report *ReportStatement, c *Ceremony) (*SharingRow, *Error) {
	if report.Cluster != t.cluster().ID {
		return nil, refuse(Conflict, "the share verification report is for another cluster")
	}
	reporter, err := t.lookupMember(report.Node)
	if err != nil {
		return nil, err
	}
	if err := verifyMessage(reporter.Public, DomainReport, signed.Statement, signed.Signature); err != nil {
		return nil, err
	}
	if !slices.Contains(c.Recipients, report.Node) {
		return nil, refuse(NotAllowed, "node %v is not a recipient of shares in ceremony %v", report.Node, c.ID)
	}

	sharing, err := t.subjectSharing(c)
	if err != nil {
		return nil, err
	}
	switch {
	case !t.canReleaseShares(sharing): // for example, it is superseded, dropped or still being dealt
		return nil, refuse(WrongState, "cannot verify DKEK share set %d.%d: its status is %s",
			sharing.Plan.Epoch, sharing.Plan.Attempt, sharing.Status)
	case report.SharingHash != sharing.Hash:
		return nil, refuse(Conflict, "the share verification report is for a different set of DKEK shares")
	case report.KCV == dkek.KCV{}, report.DeviceSerial == "":
		return nil, refuse(BadRequest,
			"malformed share verification report: the key check value or the device serial number is missing")
	case sharing.KCV != dkek.KCV{} && report.KCV != sharing.KCV:
		return nil, refuse(Conflict,
			"check value %v of %s's device, and %v %s: a share, a dealing or a report is wrong",
			report.KCV, reporter.Name, sharing.KCV, t.describeKCVSource(sharing))
	}
	// Former names the DKEK that a rekey replaced. The check value of its replacement is unknown until
	// the first report, but it must be a different one.
	if sharing.Plan.Former != nil && report.KCV == sharing.Plan.Former.KCV {
		return nil, refuse(Conflict, "%s's device has the former DKEK, not a new one", reporter.Name)
	}
	// In a rewrap, one node writes the new wrapped keys and another checks them. The writer must report
	// first, or it could still replace a wrapped key that has been checked.
	if c.Kind == CeremonyRewrap {
		if err := checkRewrapReportOrder(c, report.Node); err != nil {
			return nil, err
		}
	}
	// Shares that cancel each other out yield an all-zero DKEK, which is no secret. OfZeros recognises
	// the check value of that DKEK.
	if report.KCV.OfZeros() {
		return nil, refuse(Conflict, "%s's device has a DKEK of zeros: the shares cancel each other out", reporter.Name)
	}

	for _, text := range []string{report.DeviceKind, report.DeviceSerial} {
		if err := validateText("device", text, MaxShortTextLen); err != nil {
			return nil, err
		}
	}
	return sharing, validateHolderQuorum(report.Quorum, &sharing.Plan)
}

// describeKCVSource returns a phrase, to follow the check value of s in a message, that states
// whether the value comes from the dealing plan or from the first report. If s has it from neither,
// as after a restore, the phrase names no source.
func (t *txn) describeKCVSource(s *SharingRow) string {
	if s.Plan.KCV != (dkek.KCV{}) {
		return "is the sharing's"
	}
	for _, signed := range s.Reports {
		var report ReportStatement
		if signed.decodeUnverified(&report) == nil {
			return "was reported first, by " + t.memberNameOrID(report.Node)
		}
	}
	return "is known"
}

// memberNameOrID returns the name of a member, or the ID of a node that is not a member.
func (t *txn) memberNameOrID(id dkek.NodeID) string {
	if m, ok := t.Member(id); ok {
		return m.Name
	}
	return id.String()
}

// subjectSharing returns the sharing that c is about. If c creates or reshares the DKEK, that is the
// new sharing. Otherwise it is the request's Source, the existing sharing whose shares c uses. It
// returns an error if the state contains no such sharing.
func (t *txn) subjectSharing(c *Ceremony) (*SharingRow, *Error) {
	if c.Kind.dealsSharing() {
		return t.sharingDealtBy(c)
	}
	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return nil, err
	}
	if source, ok := t.Sharing(req.Source.Epoch, req.Source.Attempt); ok {
		return source, nil
	}
	return nil, refuse(WrongState, "the %s ceremony has no DKEK shares to verify in a device", c.Kind)
}

// validateHolderQuorum checks that quorum consists of exactly plan.Threshold distinct holders, in
// ascending order.
func validateHolderQuorum(quorum []dkek.NodeID, plan *dkek.Plan) *Error {
	if len(quorum) != plan.Threshold {
		return refuse(BadRequest, "malformed share verification report: it lists %d holders, but must list %d",
			len(quorum), plan.Threshold)
	}
	for i, id := range quorum {
		outOfOrder := i > 0 && bytes.Compare(quorum[i-1][:], id[:]) >= 0
		if plan.HolderIndex(id) < 0 || outOfOrder {
			return refuse(BadRequest,
				"malformed share verification report: it must list distinct holders in ascending order")
		}
	}
	return nil
}

// QuorumsProveSharing reports whether the given quorums, all of which yielded the same DKEK, prove
// that every possible quorum yields that DKEK.
//
// With a threshold of t, the proof needs a core of t-1 holders. For every holder outside the core, the
// quorums must include the one that consists of the core and that holder. For example, with holders A
// to D and a threshold of 3, the quorums ABC and ABD are a proof, and AB is the core.
//
// This suffices because the DKEK and the core's shares determine the Shamir polynomial. Each of those
// quorums shows that one more share lies on it.
func QuorumsProveSharing(plan *dkek.Plan, quorums [][]dkek.NodeID) bool {
	// A core is part of some quorum, so try each quorum with each of its holders omitted.
	for _, quorum := range quorums {
		for omit := range quorum {
			core := slices.Delete(slices.Clone(quorum), omit, omit+1)
			if quorumsCoverHolders(plan, quorums, core) {
				return true
			}
		}
	}
	return false
}

// quorumsCoverHolders reports whether every holder appears in a quorum that consists of core and one
// other holder.
func quorumsCoverHolders(plan *dkek.Plan, quorums [][]dkek.NodeID, core []dkek.NodeID) bool {
	covered := make(map[dkek.NodeID]bool, len(plan.Holders))
	for _, quorum := range quorums {
		outsideCore := 0
		for _, id := range quorum {
			if !slices.Contains(core, id) {
				outsideCore++
			}
		}
		if outsideCore != 1 {
			continue
		}
		for _, id := range quorum {
			covered[id] = true
		}
	}
	for _, holder := range plan.Holders {
		if !covered[holder.Node] {
			return false
		}
	}
	return true
}

// VerifyReports checks, without using the replicated state, that reports prove the sharing to yield a
// DKEK with the check value kcv. Each report must be signed with one of the public keys that keysOf
// returns for its node.
//
// Every holder must be among the reporters. Otherwise all the evidence about a holder's share could
// come from a single malicious member.
func VerifyReports(sharing *dkek.Sharing, kcv dkek.KCV, reports []Signed, keysOf func(dkek.NodeID) [][]byte) error {
	var quorums [][]dkek.NodeID
	reporters := make(map[dkek.NodeID]bool)
	hash := sharing.Hash()
	for _, signed := range reports {
		var report ReportStatement
		if err := signed.decodeUnverified(&report); err != nil {
			return err
		}
		if !signed.verifiesUnderAnyKey(DomainReport, keysOf(report.Node)) {
			return refuse(NotAllowed,
				"the share verification report of node %v is not signed with any of that node's keys", report.Node)
		}
		if report.Cluster != sharing.Plan.Cluster || report.SharingHash != hash || report.KCV != kcv {
			return refuse(Conflict,
				"the share verification report of node %v is for another cluster, set of shares or key check value",
				report.Node)
		}
		if err := validateHolderQuorum(report.Quorum, &sharing.Plan); err != nil {
			return err
		}
		quorums = append(quorums, report.Quorum)
		reporters[report.Node] = true
	}

	if !QuorumsProveSharing(&sharing.Plan, quorums) {
		return refuse(WrongState, "the share verification reports do not cover every holder")
	}
	for _, holder := range sharing.Plan.Holders {
		if !reporters[holder.Node] {
			return refuse(WrongState, "holder %v has not verified the shares itself", holder.Node).
				WithCause(cause.SharesUntested, holder.Node)
		}
	}
	return nil
}

// VerifyAcks checks, without using the replicated state, that every holder of the sharing has signed
// an [AckStatement] to confirm that it stored its share. An acknowledgement counts only if it is about
// this sharing, and signed with one of the public keys that keysOf returns for the holder.
func VerifyAcks(sharing *dkek.Sharing, acks []Signed, keysOf func(dkek.NodeID) [][]byte) error {
	acked := make(map[dkek.NodeID]bool)
	hash := sharing.Hash()
	for _, signed := range acks {
		var ack AckStatement
		if err := signed.decodeUnverified(&ack); err != nil {
			return err
		}
		if acked[ack.Holder] || ack.Cluster != sharing.Plan.Cluster || ack.SharingHash != hash {
			continue
		}
		acked[ack.Holder] = signed.verifiesUnderAnyKey(DomainAck, keysOf(ack.Holder))
	}
	for _, holder := range sharing.Plan.Holders {
		if !acked[holder.Node] {
			return refuse(WrongState, "holder %v has not acknowledged its share", holder.Node)
		}
	}
	return nil
}

// verifiesUnderAnyKey reports whether the signature of s is valid for one of the public keys.
func (s Signed) verifiesUnderAnyKey(domain Domain, publicKeys [][]byte) bool {
	return slices.ContainsFunc(publicKeys, func(public []byte) bool {
		return verifyMessage(public, domain, s.Statement, s.Signature) == nil
	})
}

// hasProvingReports reports whether the quorums in s.Reports satisfy [QuorumsProveSharing].
func (s *SharingRow) hasProvingReports() bool {
	var quorums [][]dkek.NodeID
	for _, signed := range s.Reports {
		var report ReportStatement
		if signed.decodeUnverified(&report) == nil {
			quorums = append(quorums, report.Quorum)
		}
	}
	return QuorumsProveSharing(&s.Plan, quorums)
}

// allHoldersReported reports whether s.Reports contains a report by every holder. Without this
// requirement, a single member could make a sharing current by fabricating all the reports.
func (s *SharingRow) allHoldersReported() bool {
	reporters := reportersOf(s.Reports)
	for _, holder := range s.Plan.Holders {
		if !reporters[holder.Node] {
			return false
		}
	}
	return true
}

// HasReported reports whether c contains a report by the given node.
func (c *Ceremony) HasReported(id dkek.NodeID) bool { return c.reporters()[id] }

// reporters returns the set of nodes that have made a report in c.
func (c *Ceremony) reporters() map[dkek.NodeID]bool { return reportersOf(c.Reports) }

// reportersOf returns the set of nodes that made the reports. It does not verify the signatures.
func reportersOf(reports []Signed) map[dkek.NodeID]bool {
	nodes := make(map[dkek.NodeID]bool)
	for _, signed := range reports {
		var report ReportStatement
		if signed.decodeUnverified(&report) == nil {
			nodes[report.Node] = true
		}
	}
	return nodes
}
