package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// MemberRemove removes a member, at an operator's request or at its own. In a cluster
// on a host's log, any member may report that the host removed a member. It is refused
// for the last voter, and where fewer than t holders of the proven epoch would remain.
// Since version 11, holders that have reported their share as lost count only with AcceptLoss.
type MemberRemove struct {
	Node   dkek.NodeID `cbor:"1,keyasint"`
	Reason string      `cbor:"2,keyasint,omitempty"`
	// AcceptLoss removes the member even if too few good shares remain. Only an operator may set it, and
	// under dual control it needs a [Permit]. Since version 11.
	AcceptLoss bool `cbor:"3,keyasint,omitempty"`
}

// AcceptLossSince is the first command version that has [MemberRemove.AcceptLoss] and [Permit.Remove].
const AcceptLossSince = 11

func (*MemberRemove) Kind() Kind { return KindMemberRemove }

func (b *MemberRemove) minVersion() uint64 {
	if b.AcceptLoss {
		return AcceptLossSince
	}
	return 1
}

func (b *MemberRemove) apply(t *txn) (Value, *Error) {
	if allowed := t.requireNode(b.Node) == nil || t.cluster().Hosted && t.requireMember() == nil; !allowed || b.AcceptLoss {
		if err := t.requireOperator(); err != nil {
			return Value{}, err
		}
	}
	if err := validateText("reason", b.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	m, err := t.lookupMember(b.Node)
	if err != nil {
		return Value{}, err
	}
	if voters, _ := t.countVoters(); m.Voter && voters == 1 {
		return Value{}, refuse(WrongState, "member %s is the last voter", m.Name)
	}
	if err := t.checkRemainingHolders(m); err != nil {
		return Value{}, err
	}
	if err := t.checkRemainingShares(m); err != nil && !b.AcceptLoss {
		return Value{}, err
	}
	t.removeMember(m, b.Reason)
	t.audit("member remove", m.Name, b.Reason, m.auditAttrs().with("reason", b.Reason), m.Device.auditAttrs())
	return Value{}, nil
}

// checkRemainingHolders refuses to remove a holder that the proven epoch needs, or a rewrap that is due.
func (t *txn) checkRemainingHolders(m *Member) *Error {
	if former, ok := t.FormerSharing(); ok && t.RewrapDue() && former.hasHolder(m.ID) && t.countRemainingHolders(former, m.ID) < former.Plan.Threshold {
		return refuse(WrongState, "without %s too few shares of the former DKEK would remain: rewrap the keys first (nodectl dkek rekey)", m.Name)
	}
	proven, ok := t.ProvenSharing()
	if !ok || !proven.hasHolder(m.ID) {
		return nil
	}
	if remain := t.countRemainingHolders(proven, m.ID); remain < proven.Plan.Threshold {
		return refuse(WrongState, "without %s only %s of epoch %d would remain and %d are needed: reshare to the others first",
			m.Name, words.Count(remain, "holder"), proven.Plan.Epoch, proven.Plan.Threshold)
	}
	return nil
}

// checkRemainingShares does not count the holders that have reported their share as lost. The node that got the request
// has checked more than that, but it cannot see a removal that another node proposes at the same time.
func (t *txn) checkRemainingShares(m *Member) *Error {
	proven, ok := t.ProvenSharing()
	if !ok || !proven.hasHolder(m.ID) || t.clusterVersion() < AcceptLossSince {
		return nil
	}
	remain := 0
	for other := range t.Members() {
		if other.ID != m.ID && proven.hasHolder(other.ID) && !other.LostShareOf(&proven.Plan) {
			remain++
		}
	}
	if remain < proven.Plan.Threshold {
		return refuse(WrongState, "without %s only %s would remain and %d are needed: reshare first",
			m.Name, words.Count(remain, "readable share"), proven.Plan.Threshold)
	}
	return nil
}

// LostShareOf reports whether the member has reported that it cannot read its share of a plan.
func (m *Member) LostShareOf(plan *dkek.Plan) bool {
	return m.Share != nil && m.Share.Epoch == plan.Epoch && m.Share.Attempt == plan.Attempt && !m.Share.OK
}

// removeMember removes a member, and everything that waits for it stops waiting.
func (t *txn) removeMember(m *Member, reason string) {
	t.removeRow(m)
	t.recordFormerDevice(m)
	t.putRow(&Removed{ID: m.ID, Name: m.Name, Fingerprint: m.Fingerprint, Addr: m.Addr, Index: t.logIndex, Time: t.now, Reason: reason})
	t.trimTable(TableRemoved, bySecondaryKey, MaxRemovedMembers, nil)
	t.appendMemberChange(MemberChange{Action: MemberChangeRemove, Node: m.ID, Fingerprint: m.Fingerprint})
	for _, stone := range slices.Collect(t.TombstonesAwaiting(m.ID)) {
		t.confirmDestruction(stone, m.ID)
	}
	for _, a := range slices.Collect(t.Aborts()) {
		if a.Node == m.ID {
			t.removeRow(a)
		}
	}
	t.voidOrphanedCeremonies()
}

// MemberAddress changes the address at which a member is reached. Only the member
// itself may send it.
type MemberAddress struct {
	Node dkek.NodeID `cbor:"1,keyasint"`
	Addr string      `cbor:"2,keyasint"`
}

func (*MemberAddress) Kind() Kind { return KindMemberAddress }

func (b *MemberAddress) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := validateAddress(b.Addr); err != nil {
		return Value{}, err
	}
	if err := t.checkAddressUnused(b.Addr, b.Node); err != nil {
		return Value{}, err
	}
	next := *t.proposer()
	next.Addr = b.Addr
	t.putRow(&next)
	t.audit("member address", next.Name, b.Addr, next.auditAttrs())
	return Value{}, nil
}

// MemberRotateKey gives a member a new key. Signed is its [RotateStatement] under the
// old key; Possession is the signature over the same bytes under the new one. It is
// refused while the member takes part in an open ceremony, and while a reshare that
// follows a provision is due and names the member under its present key.
type MemberRotateKey struct {
	Signed     Signed `cbor:"1,keyasint"`
	Possession []byte `cbor:"2,keyasint"`
}

func (*MemberRotateKey) Kind() Kind { return KindMemberRotateKey }

// RotateStatement is what both keys sign, domain [DomainRotate].
type RotateStatement struct {
	Cluster dkek.ClusterID   `cbor:"1,keyasint"`
	Node    dkek.NodeID      `cbor:"2,keyasint"`
	Old     dkek.Fingerprint `cbor:"3,keyasint"`
	Public  []byte           `cbor:"4,keyasint"` // the new key, DER SubjectPublicKeyInfo
}

// VerifyRotation checks a change of a member's key against the old key. It needs no
// state, so that a node can follow the chain of [MemberChange] by itself.
func VerifyRotation(oldPublic []byte, signed Signed) (*RotateStatement, error) {
	s, err := verifyRotation(oldPublic, signed)
	if err != nil {
		return nil, err
	}
	return s, nil
}

func verifyRotation(oldPublic []byte, signed Signed) (*RotateStatement, *Error) {
	var s RotateStatement
	if err := signed.verifyAndDecode(DomainRotate, oldPublic, &s); err != nil {
		return nil, err
	}
	if s.Old != FingerprintOf(oldPublic) {
		return nil, refuse(NotAllowed, "rotation of another key")
	}
	return &s, nil
}

func (b *MemberRotateKey) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	m := t.proposer()
	s, err := verifyRotation(m.Public, b.Signed)
	if err != nil {
		return Value{}, err
	}
	if s.Cluster != t.cluster().ID || s.Node != m.ID {
		return Value{}, refuse(NotAllowed, "rotation of another member's key")
	}
	fingerprint, err := validateIdentityKey(s.Public)
	if err != nil {
		return Value{}, err
	}
	if err := t.checkIdentityUnused(fingerprint); err != nil {
		return Value{}, err
	}
	if err := verifyMessage(s.Public, DomainRotate, b.Signed.Statement, b.Possession); err != nil {
		return Value{}, err
	}
	for c := range t.Ceremonies() {
		if c.Outcome == OutcomeOpen && c.dependsOnNode(m.ID) || t.pendingSuccessorIncludes(c, m.ID) {
			return Value{}, refuse(WrongState, "member %s takes part in ceremony %v: rotate its key when that is over", m.Name, c.ID)
		}
	}
	t.rotateMemberKey(m, fingerprint, s.Public, b.Signed)
	return Value{}, nil
}

// MemberReport is what a member reports about itself. A nil part leaves the earlier
// report unchanged. A device with another serial is taken to hold none of the keys
// that the former device held.
type MemberReport struct {
	Node     dkek.NodeID  `cbor:"1,keyasint"`
	ReadsTo  uint64       `cbor:"2,keyasint"`
	Device   *Device      `cbor:"3,keyasint,omitempty"`
	Share    *ShareHealth `cbor:"4,keyasint,omitempty"`
	SealKept *string      `cbor:"5,keyasint,omitempty"`
}

func (*MemberReport) Kind() Kind { return KindMemberReport }

func (b *MemberReport) minVersion() uint64 {
	if b.Device != nil && b.Device.OnlyCopies != "" {
		return onlyCopiesSince
	}
	return 1
}

func (b *MemberReport) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := b.validate(&t.View); err != nil {
		return Value{}, err
	}
	if b.ReadsTo < t.cluster().Version {
		return Value{}, refuse(WrongState, "the cluster is at command version %d already", t.cluster().Version)
	}
	old := t.proposer()
	next := *old
	next.ReadsTo = b.ReadsTo
	if b.SealKept != nil {
		next.SealKept = *b.SealKept
	}
	if b.Share != nil {
		next.Share = b.Share
	}
	if b.Device != nil {
		next.Device = b.Device
		if old.Device != nil && old.Device.Serial != b.Device.Serial {
			next.Emptied = t.logIndex
			t.audit("device change", next.Name, old.Device.Serial+" to "+b.Device.Serial, b.Device.auditAttrs().with("former_serial", old.Device.Serial))
		}
	}
	t.putRow(&next)
	if b.Device != nil {
		t.recordDeviceReturn(&next)
		if old.Device != nil && old.Device.Serial != b.Device.Serial {
			t.recordFormerDevice(old)
		}
	}
	return Value{}, nil
}

func (b *MemberReport) validate(v *View) *Error {
	if b.SealKept != nil {
		if err := validateText("seal weakness", *b.SealKept, MaxShortTextLen); err != nil {
			return err
		}
	}
	if b.Share != nil {
		if err := validateText("share health", b.Share.Text, MaxShortTextLen); err != nil {
			return err
		}
	}
	if d := b.Device; d != nil {
		if d.Kind == "" || d.Serial == "" {
			return refuse(BadRequest, "device without a kind or serial")
		}
		for _, text := range []string{d.Kind, d.Serial, d.Label, d.State, d.Weakness} {
			if err := validateText("device", text, MaxShortTextLen); err != nil {
				return err
			}
		}
		if err := validateText("list of objects", d.OnlyCopies, MaxOnlyCopiesLen); err != nil {
			return err
		}
		if len(d.BlobKinds) > MaxBlobKinds {
			return refuse(BadRequest, "device with %d kinds of blob: %d at most", len(d.BlobKinds), MaxBlobKinds)
		}
		for _, kind := range d.BlobKinds {
			if err := validateText("kind of blob", kind, MaxShortNameLen); err != nil {
				return err
			}
		}
		if len(d.Types) > countKeyTypes(v) {
			return refuse(BadRequest, "device with %d key types", len(d.Types))
		}
		for _, keyType := range d.Types {
			if !SupportsKeyType(v, keyType) {
				return refuse(BadRequest, "device with unknown key type %.40q", keyType)
			}
		}
	}
	return nil
}
