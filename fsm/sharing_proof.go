package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// DeviceProof records that a device combined a quorum's shares into the DKEK: a
// [ReportStatement], domain [DomainReport].
type DeviceProof struct {
	Signed Signed `cbor:"1,keyasint"`
}

// ReportStatement is a node's statement of what its device found.
type ReportStatement struct {
	Cluster     dkek.ClusterID `cbor:"1,keyasint"`
	Ceremony    CeremonyID     `cbor:"2,keyasint"`
	SharingHash dkek.Hash      `cbor:"3,keyasint"`
	Node        dkek.NodeID    `cbor:"4,keyasint"`
	// Quorum is the t holders whose shares were combined, ascending.
	Quorum       []dkek.NodeID `cbor:"5,keyasint"`
	KCV          dkek.KCV      `cbor:"6,keyasint"` // as the device gave it
	DeviceKind   string        `cbor:"7,keyasint"`
	DeviceSerial string        `cbor:"8,keyasint"`
	Scratch      bool          `cbor:"9,keyasint,omitempty"` // wiped afterwards
}

func (*DeviceProof) Kind() Kind { return KindDeviceProof }

func (b *DeviceProof) apply(t *txn) (Value, *Error) {
	var s ReportStatement
	if err := b.Signed.decodeUnverified(&s); err != nil {
		return Value{}, err
	}
	c, err := t.requireLiveCeremony(s.Ceremony)
	if err != nil {
		return Value{}, err
	}
	sharing, err := t.verifyReport(b.Signed, &s, c)
	if err != nil {
		return Value{}, err
	}
	if isDuplicateReport(c.Reports, &s) {
		return Value{}, nil
	}
	if reportLimitReached(c.Reports, s.Node) {
		return Value{}, refuse(TooMany, "node %v has made %d reports in this ceremony: more prove nothing", s.Node, MaxDeviceReportsPerNode)
	}
	changed := *c
	changed.Reports = append(slices.Clone(c.Reports), b.Signed)
	t.putRow(&changed)
	if sharing.Status == SharingStaged && !isDuplicateReport(sharing.Reports, &s) && !reportLimitReached(sharing.Reports, s.Node) {
		next := *sharing
		next.KCV = s.KCV
		next.Reports = append(slices.Clone(sharing.Reports), b.Signed)
		t.putRow(&next)
	}
	t.auditCeremony("device proof", c, s.DeviceKind+" "+s.DeviceSerial,
		newAttrs("member", t.formatNode(s.Node)).with("serial", s.DeviceSerial).with("kcv", s.KCV.String()))
	return Value{}, nil
}

// isDuplicateReport tells whether the node has already reported on this quorum. A second
// report may name another device, but proves nothing more.
func isDuplicateReport(reports []Signed, s *ReportStatement) bool {
	return slices.ContainsFunc(reports, func(signed Signed) bool {
		var other ReportStatement
		return signed.decodeUnverified(&other) == nil && other.Node == s.Node && slices.Equal(other.Quorum, s.Quorum)
	})
}

// reportLimitReached limits the reports of one node, so that they leave room for those of
// the others.
func reportLimitReached(reports []Signed, id dkek.NodeID) bool {
	count := 0
	for _, signed := range reports {
		var s ReportStatement
		if signed.decodeUnverified(&s) == nil && s.Node == id {
			count++
		}
	}
	return count >= MaxDeviceReportsPerNode || len(reports) >= MaxDeviceReports
}

func (t *txn) verifyReport(signed Signed, s *ReportStatement, c *Ceremony) (*SharingRow, *Error) {
	if s.Cluster != t.cluster().ID {
		return nil, refuse(Conflict, "report of another cluster")
	}
	m, err := t.lookupMember(s.Node)
	if err != nil {
		return nil, err
	}
	if err := verifyMessage(m.Public, DomainReport, signed.Statement, signed.Signature); err != nil {
		return nil, err
	}
	if !slices.Contains(c.Recipients, s.Node) {
		return nil, refuse(NotAllowed, "node %v is no recipient of ceremony %v", s.Node, c.ID)
	}
	sharing, err := t.subjectSharing(c)
	if err != nil {
		return nil, err
	}
	switch {
	case !t.canReleaseShares(sharing):
		return nil, refuse(WrongState, "sharing %d.%d is %s", sharing.Plan.Epoch, sharing.Plan.Attempt, sharing.Status)
	case s.SharingHash != sharing.Hash:
		return nil, refuse(Conflict, "report about another sharing")
	case s.KCV == dkek.KCV{}, s.DeviceSerial == "":
		return nil, refuse(BadRequest, "report without a check value or a device")
	case sharing.KCV != dkek.KCV{} && s.KCV != sharing.KCV:
		return nil, refuse(Conflict, "check value %v of %s's device, and %v %s: a share, a dealing or a report is wrong",
			s.KCV, m.Name, sharing.KCV, t.describeKCVSource(sharing))
	}
	if sharing.Plan.Former != nil && s.KCV == sharing.Plan.Former.KCV {
		return nil, refuse(Conflict, "%s's device has the former DKEK, not a new one", m.Name)
	}
	if c.Kind == CeremonyRewrap {
		if err := checkRewrapReportOrder(c, s.Node); err != nil {
			return nil, err
		}
	}
	if s.KCV.OfZeros() { // of shares that cancel each other out
		return nil, refuse(Conflict, "%s's device has a DKEK of zeros: the shares cancel each other out", m.Name)
	}
	for _, text := range []string{s.DeviceKind, s.DeviceSerial} {
		if err := validateText("device", text, MaxShortTextLen); err != nil {
			return nil, err
		}
	}
	return sharing, validateHolderQuorum(s.Quorum, &sharing.Plan)
}

// describeKCVSource says where a sharing's check value comes from: at a create, from the first report.
func (t *txn) describeKCVSource(s *SharingRow) string {
	if s.Plan.KCV != (dkek.KCV{}) {
		return "is the sharing's"
	}
	for _, signed := range s.Reports {
		var r ReportStatement
		if signed.decodeUnverified(&r) == nil {
			return "was reported first, by " + t.memberNameOrID(r.Node)
		}
	}
	return "is known"
}

// memberNameOrID returns a member's name, or the ID of a node that is not a member.
func (t *txn) memberNameOrID(id dkek.NodeID) string {
	if m, ok := t.Member(id); ok {
		return m.Name
	}
	return id.String()
}

// subjectSharing is the sharing that a ceremony's reports are about.
func (t *txn) subjectSharing(c *Ceremony) (*SharingRow, *Error) {
	if c.Kind.dealsSharing() {
		return t.sharingDealtBy(c)
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return nil, err
	}
	if s, ok := t.Sharing(o.Source.Epoch, o.Source.Attempt); ok {
		return s, nil
	}
	return nil, refuse(WrongState, "a %s proves no device", c.Kind)
}

func validateHolderQuorum(quorum []dkek.NodeID, plan *dkek.Plan) *Error {
	if len(quorum) != plan.Threshold {
		return refuse(BadRequest, "quorum of %d holders: want %d", len(quorum), plan.Threshold)
	}
	for i, id := range quorum {
		if plan.HolderIndex(id) < 0 || i > 0 && bytes.Compare(quorum[i-1][:], id[:]) >= 0 {
			return refuse(BadRequest, "quorum: want distinct holders, ascending")
		}
	}
	return nil
}

// QuorumsProveSharing tells whether quorums that all gave the same check value prove a sharing.
// For that, some t-1 holders must be in n-t+1 of the quorums, which together contain
// every holder. Any t shares then give that value.
func QuorumsProveSharing(plan *dkek.Plan, quorums [][]dkek.NodeID) bool {
	for _, quorum := range quorums {
		for leave := range quorum {
			core := slices.Delete(slices.Clone(quorum), leave, leave+1)
			if quorumsCoverHolders(plan, quorums, core) {
				return true
			}
		}
	}
	return false
}

func quorumsCoverHolders(plan *dkek.Plan, quorums [][]dkek.NodeID, core []dkek.NodeID) bool {
	seen := make(map[dkek.NodeID]bool, len(plan.Holders))
	for _, quorum := range quorums {
		rest := 0
		for _, id := range quorum {
			if !slices.Contains(core, id) {
				rest++
			}
		}
		if rest != 1 {
			continue
		}
		for _, id := range quorum {
			seen[id] = true
		}
	}
	for _, h := range plan.Holders {
		if !seen[h.Node] {
			return false
		}
	}
	return true
}

// VerifyReports tells a holder whether a sharing's signed reports prove it. It checks every
// signature itself: each report must be signed by one of the keys that publics returns for its
// node. Every holder must be among the reporters, since all reports about the share of a silent
// holder may come from one lying member. A holder calls this before it erases an older share.
func VerifyReports(sharing *dkek.Sharing, kcv dkek.KCV, reports []Signed, publics func(dkek.NodeID) [][]byte) error {
	var quorums [][]dkek.NodeID
	by := make(map[dkek.NodeID]bool)
	hash := sharing.Hash()
	for _, signed := range reports {
		var s ReportStatement
		if err := signed.decodeUnverified(&s); err != nil {
			return err
		}
		if !slices.ContainsFunc(publics(s.Node), func(public []byte) bool {
			return verifyMessage(public, DomainReport, signed.Statement, signed.Signature) == nil
		}) {
			return refuse(NotAllowed, "report by node %v: signature does not verify under a key of its own", s.Node)
		}
		if s.Cluster != sharing.Plan.Cluster || s.SharingHash != hash || s.KCV != kcv {
			return refuse(Conflict, "report by node %v is about another cluster, sharing or check value", s.Node)
		}
		if err := validateHolderQuorum(s.Quorum, &sharing.Plan); err != nil {
			return err
		}
		quorums, by[s.Node] = append(quorums, s.Quorum), true
	}
	if !QuorumsProveSharing(&sharing.Plan, quorums) {
		return refuse(WrongState, "the reports do not cover every holder")
	}
	for _, h := range sharing.Plan.Holders {
		if !by[h.Node] {
			return refuse(WrongState, "holder %v has not reported itself: run a drill at it", h.Node)
		}
	}
	return nil
}

// VerifyAcks tells a holder whether every holder of a sharing has signed that it has
// its share, with one of the keys that publics returns for that holder. Reports alone
// could all come from one member.
func VerifyAcks(sharing *dkek.Sharing, acks []Signed, publics func(dkek.NodeID) [][]byte) error {
	has := make(map[dkek.NodeID]bool)
	hash := sharing.Hash()
	for _, signed := range acks {
		var s AckStatement
		if err := signed.decodeUnverified(&s); err != nil {
			return err
		}
		has[s.Holder] = has[s.Holder] || s.Cluster == sharing.Plan.Cluster && s.SharingHash == hash &&
			slices.ContainsFunc(publics(s.Holder), func(public []byte) bool {
				return verifyMessage(public, DomainAck, signed.Statement, signed.Signature) == nil
			})
	}
	for _, h := range sharing.Plan.Holders {
		if !has[h.Node] {
			return refuse(WrongState, "holder %v has not acknowledged its share", h.Node)
		}
	}
	return nil
}

// hasProvingReports tells whether a staged sharing's recorded reports prove it.
func (s *SharingRow) hasProvingReports() bool {
	var quorums [][]dkek.NodeID
	for _, signed := range s.Reports {
		var r ReportStatement
		if signed.decodeUnverified(&r) == nil {
			quorums = append(quorums, r.Quorum)
		}
	}
	return QuorumsProveSharing(&s.Plan, quorums)
}

// allHoldersReported tells whether every holder has reported. Otherwise one member could deal
// shares and bring them into force alone, with reports that it made up.
func (s *SharingRow) allHoldersReported() bool {
	reported := func(h dkek.Holder) bool {
		return slices.ContainsFunc(s.Reports, func(signed Signed) bool {
			var r ReportStatement
			return signed.decodeUnverified(&r) == nil && r.Node == h.Node
		})
	}
	return !slices.ContainsFunc(s.Plan.Holders, func(h dkek.Holder) bool { return !reported(h) })
}

// HasReported tells whether a node has reported in a ceremony.
func (c *Ceremony) HasReported(id dkek.NodeID) bool { return c.reporters()[id] }

// reporters are the nodes whose devices reported in a ceremony.
func (c *Ceremony) reporters() map[dkek.NodeID]bool {
	nodes := make(map[dkek.NodeID]bool)
	for _, signed := range c.Reports {
		var r ReportStatement
		if signed.decodeUnverified(&r) == nil {
			nodes[r.Node] = true
		}
	}
	return nodes
}
