package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file contains most of the commands that remove or update an existing [Member].

// MemberRemove is the command that removes a member. An operator or the member itself can request it.
//
// Embedded nodes can replicate the state through the log of their host program instead of running
// Raft themselves ([Cluster.Hosted]). The host program then decides on the membership, and any member
// can use this command to report a removal.
//
// The command is refused for the last voter. It is also refused if fewer holders of the current
// sharing would remain than its threshold, because the DKEK could then no longer be reconstructed.
// From command version 11 on, holders that have reported that they cannot read their share are not
// counted, unless AcceptLoss is set.
type MemberRemove struct {
	Node   dkek.NodeID `cbor:"1,keyasint"`
	Reason string      `cbor:"2,keyasint,omitempty"`

	// AcceptLoss removes the member even if too few of the remaining holders can read their shares.
	// Only an operator can set it, and under dual control it needs an approved [Permit]. It
	// requires command version 11.
	AcceptLoss bool `cbor:"3,keyasint,omitempty"`
}

// AcceptLossSince is the first command version that has [MemberRemove.AcceptLoss] and
// [Permit.Remove].
const AcceptLossSince = 11

// Kind implements [Body].
func (*MemberRemove) Kind() Kind { return KindMemberRemove }

// minVersion returns the lowest command version that supports the fields that are set in b.
func (b *MemberRemove) minVersion() uint64 {
	if b.AcceptLoss {
		return AcceptLossSince
	}
	return 1
}

// checkRequester returns an error unless the command's requester may remove the member.
func (b *MemberRemove) checkRequester(t *txn) *Error {
	removesItself := t.requireNode(b.Node) == nil
	// In a hosted cluster, any member may report that the host program has removed a node.
	reportsForHost := t.cluster().Hosted && t.requireMember() == nil
	if (removesItself || reportsForHost) && !b.AcceptLoss {
		return nil
	}
	return t.requireOperator()
}

func (b *MemberRemove) apply(t *txn) (Value, *Error) {
	if err := b.checkRequester(t); err != nil {
		return Value{}, err
	}
	if err := validateText("reason", b.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	m, err := t.lookupMember(b.Node)
	if err != nil {
		return Value{}, err
	}

	if voters, _ := t.countVoters(); m.Voter && voters == 1 {
		return Value{}, refuse(WrongState,
			"cannot remove member %s: it is the last voter, so add another node first", m.Name)
	}
	if err := t.checkRemainingHolders(m); err != nil {
		return Value{}, err
	}
	if !b.AcceptLoss {
		if err := t.checkRemainingShares(m); err != nil {
			return Value{}, err
		}
	}

	t.removeMember(m, b.Reason)
	t.audit("member remove", m.Name, b.Reason, m.auditAttrs().with("reason", b.Reason), m.Device.auditAttrs())
	return Value{}, nil
}

// checkRemainingHolders returns an error if m is a holder of the current sharing, and fewer holders
// than the threshold would remain without it. After a rekey, the same applies to the sharing of the
// former DKEK until the keys have been rewrapped under the new DKEK.
func (t *txn) checkRemainingHolders(m *Member) *Error {
	former, ok := t.FormerSharing()
	holdsNeededFormerShare := ok && t.RewrapDue() && former.hasHolder(m.ID)
	if holdsNeededFormerShare && t.countRemainingHolders(former, m.ID) < former.Plan.Threshold {
		return refuse(WrongState, "removing %s would leave too few shares of the former DKEK: "+
			"rewrap the keys first", m.Name).WithCause(cause.RekeyDue)
	}

	current, ok := t.ProvenSharing() // the current sharing, if the cluster has a DKEK
	if !ok || !current.hasHolder(m.ID) {
		return nil
	}
	if remaining := t.countRemainingHolders(current, m.ID); remaining < current.Plan.Threshold {
		return refuse(WrongState, "removing %s would leave only %s of DKEK shares (epoch %d), but %d are needed",
			m.Name, words.Count(remaining, "holder"), current.Plan.Epoch, current.Plan.Threshold).
			WithCause(cause.HolderNeeded)
	}
	return nil
}

// checkRemainingShares returns an error if m is a holder of the current sharing, and fewer readable
// shares than the threshold would remain without it. A share counts as readable unless its holder
// has reported it as lost. The check applies from [AcceptLossSince] on.
//
// The node that received the request normally makes a more thorough check first, but it cannot see
// a removal that another node proposes concurrently.
func (t *txn) checkRemainingShares(m *Member) *Error {
	current, ok := t.ProvenSharing()
	if !ok || !current.hasHolder(m.ID) || t.clusterVersion() < AcceptLossSince {
		return nil
	}
	remaining := 0
	for other := range t.Members() {
		if other.ID != m.ID && current.hasHolder(other.ID) && !other.LostShareOf(&current.Plan) {
			remaining++
		}
	}
	if remaining < current.Plan.Threshold {
		return refuse(WrongState, "removing %s would leave only %s of the DKEK, but %d are needed",
			m.Name, words.Count(remaining, "readable share"), current.Plan.Threshold).WithCause(cause.ReshareDue)
	}
	return nil
}

// LostShareOf reports whether, according to its latest report, the member cannot read its share of
// the sharing that the dealing plan describes.
func (m *Member) LostShareOf(plan *dkek.Plan) bool {
	if m.Share == nil || m.Share.OK {
		return false
	}
	return m.Share.Epoch == plan.Epoch && m.Share.Attempt == plan.Attempt
}

// removeMember removes m unconditionally, records the removal, and resolves the operations that
// were waiting for m.
func (t *txn) removeMember(m *Member, reason string) {
	t.removeRow(m)
	t.recordFormerDevice(m) // its device may still hold the DKEK
	t.putRow(&Removed{
		ID:          m.ID,
		Name:        m.Name,
		Fingerprint: m.Fingerprint,
		Addr:        m.Addr,
		Index:       t.logIndex,
		Time:        t.now,
		Reason:      reason,
	})
	// The secondary key sorts by log index, so the oldest removals are evicted first.
	t.trimTable(TableRemoved, bySecondaryKey, MaxRemovedMembers, nil /* canRemove */)
	t.appendMemberChange(MemberChange{Action: MemberChangeRemove, Node: m.ID, Fingerprint: m.Fingerprint})

	// The tombstone of a destroyed key version lists the members that have yet to confirm that they
	// erased the version from their device. A removed member never will, so confirm on its behalf.
	for _, tombstone := range slices.Collect(t.TombstonesAwaiting(m.ID)) {
		t.confirmDestruction(tombstone, m.ID)
	}
	// An Aborted row waits for a member to erase the object that a cancelled key creation left in its
	// device. A removed member will not confirm that either.
	for _, aborted := range slices.Collect(t.Aborts()) {
		if aborted.Node == m.ID {
			t.removeRow(aborted)
		}
	}
	t.voidOrphanedCeremonies() // those that cannot succeed without m
}

// MemberAddress is the command that changes a member's network address. Only the member itself can
// request it.
type MemberAddress struct {
	Node dkek.NodeID `cbor:"1,keyasint"`
	Addr string      `cbor:"2,keyasint"` // host:port
}

// Kind implements [Body].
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

	updated := *t.proposer()
	updated.Addr = b.Addr
	t.putRow(&updated)
	t.audit("member address", updated.Name, b.Addr, updated.auditAttrs())
	return Value{}, nil
}

// MemberRotateKey is the command that replaces the node key of the proposing member.
//
// Ceremony requests identify their participants by node key, so the command is refused while an open
// ceremony depends on the member.
//
// The request for a provision can also announce a reshare that is to follow it, its [Successor], and
// name the holders' node keys in advance. Those holders cannot rotate their keys while the reshare is
// waiting to be opened.
type MemberRotateKey struct {
	// Signed is a [RotateStatement], signed with the old key.
	Signed Signed `cbor:"1,keyasint"`

	// Possession is the proof of possession of the new key: its signature of the same statement.
	Possession []byte `cbor:"2,keyasint"`
}

// Kind implements [Body].
func (*MemberRotateKey) Kind() Kind { return KindMemberRotateKey }

// A RotateStatement declares that a member replaces its node key. Both the old and the new key sign
// it, in the signature domain [DomainRotate].
type RotateStatement struct {
	Cluster dkek.ClusterID   `cbor:"1,keyasint"`
	Node    dkek.NodeID      `cbor:"2,keyasint"`
	Old     dkek.Fingerprint `cbor:"3,keyasint"` // fingerprint of the old key
	Public  []byte           `cbor:"4,keyasint"` // new key, as a DER SubjectPublicKeyInfo
}

// VerifyRotation verifies that signed is a [RotateStatement] that replaces the key oldPublic and was
// signed with that key, and returns the statement. It does not use the replicated state, so a node
// can use it to verify a member's [MemberChange] history independently.
func VerifyRotation(oldPublic []byte, signed Signed) (*RotateStatement, error) {
	statement, err := verifyRotation(oldPublic, signed)
	if err != nil {
		return nil, err
	}
	return statement, nil
}

// verifyRotation is like [VerifyRotation], but returns the concrete error type.
func verifyRotation(oldPublic []byte, signed Signed) (*RotateStatement, *Error) {
	var statement RotateStatement
	if err := signed.verifyAndDecode(DomainRotate, oldPublic, &statement); err != nil {
		return nil, err
	}
	if statement.Old != FingerprintOf(oldPublic) {
		return nil, refuse(NotAllowed,
			"malformed request: invalid node key rotation: it specifies an old key other than the one that signed it")
	}
	return &statement, nil
}

func (b *MemberRotateKey) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	m := t.proposer()
	statement, err := verifyRotation(m.Public, b.Signed)
	if err != nil {
		return Value{}, err
	}
	if statement.Cluster != t.cluster().ID || statement.Node != m.ID {
		return Value{}, refuse(NotAllowed,
			"malformed request: invalid node key rotation: it was signed for another member or cluster")
	}

	newFingerprint, err := validateIdentityKey(statement.Public)
	if err != nil {
		return Value{}, err
	}
	if err := t.checkIdentityUnused(newFingerprint); err != nil {
		return Value{}, err
	}
	if err := verifyMessage(statement.Public, DomainRotate, b.Signed.Statement, b.Possession); err != nil {
		return Value{}, err
	}

	for c := range t.Ceremonies() {
		neededByOpenCeremony := c.Outcome == OutcomeOpen && c.dependsOnNode(m.ID)
		if neededByOpenCeremony || t.pendingSuccessorIncludes(c, m.ID) {
			return Value{}, refuse(WrongState,
				"member %s is taking part in ceremony %v: rotate its node key after the ceremony has finished",
				m.Name, c.ID)
		}
	}

	t.rotateMemberKey(m, newFingerprint, statement.Public, b.Signed)
	return Value{}, nil
}

// MemberReport is the command by which a member reports its own status. Each field after Node
// updates the [Member] field of the same name, and a nil field leaves the previous value unchanged.
//
// If the device has a different serial number than before, it is assumed to hold none of the keys
// that the previous device held.
type MemberReport struct {
	Node     dkek.NodeID  `cbor:"1,keyasint"`
	ReadsTo  uint64       `cbor:"2,keyasint"` // highest command version that the member supports
	Device   *Device      `cbor:"3,keyasint,omitempty"`
	Share    *ShareHealth `cbor:"4,keyasint,omitempty"`
	SealKept *string      `cbor:"5,keyasint,omitempty"` // weaknesses in how its seal secret is stored

	Settings *MemberSettings `cbor:"6,keyasint,omitempty"` // requires command version 13
}

// Kind implements [Body].
func (*MemberReport) Kind() Kind { return KindMemberReport }

// minVersion returns the lowest command version that supports the fields that are set in b.
func (b *MemberReport) minVersion() uint64 {
	if b.Settings != nil && len(b.Settings.LoopbackPorts) > 0 {
		return LoopbackPortsSince
	}
	if b.Settings != nil && (b.Settings.SealSource != "" || b.Settings.ScratchInMemory) {
		return SealSourceSince
	}
	if b.Settings != nil {
		return MemberSettingsSince
	}
	if b.Device != nil && b.Device.OnlyCopies != "" {
		return keptDevicesSince // the version that also introduced Device.OnlyCopies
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
		return Value{}, refuse(WrongState,
			"the node's release is too old for this cluster, which is at command version %d: upgrade the node",
			t.cluster().Version)
	}

	old := t.proposer()
	updated := *old
	updated.ReadsTo = b.ReadsTo
	if b.SealKept != nil {
		updated.SealKept = *b.SealKept
	}
	if b.Share != nil {
		updated.Share = b.Share
	}
	if b.Device != nil {
		updated.Device = b.Device
	}
	if b.Settings != nil {
		updated.Settings = b.Settings
	}
	deviceReplaced := b.Device != nil && old.Device != nil && old.Device.Serial != b.Device.Serial
	if deviceReplaced {
		updated.Emptied = t.logIndex // invalidates the earlier records of which keys the device holds
		t.audit("device change", updated.Name, old.Device.Serial+" to "+b.Device.Serial,
			b.Device.auditAttrs().with("former_serial", old.Device.Serial))
	}
	t.putRow(&updated)

	// Update the list of devices that have left the cluster with a DKEK (see [FormerDevice]).
	if b.Device != nil {
		t.recordDeviceReturn(&updated) // the reported device may be one of them
	}
	if deviceReplaced {
		t.recordFormerDevice(old)
	}
	return Value{}, nil
}

// validate checks the form of the report.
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
	if b.Settings != nil {
		if err := b.Settings.validate(); err != nil {
			return err
		}
	}
	if b.Device != nil {
		return b.Device.validate(v)
	}
	return nil
}

// validate checks the form of a reported device. The command version of v determines which key types
// the device may list.
func (d *Device) validate(v *View) *Error {
	if d.Kind == "" || d.Serial == "" {
		return refuse(BadRequest,
			"malformed request: invalid device report: the device kind or serial number is missing")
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
		return refuse(BadRequest,
			"malformed request: invalid device report: it lists %d wrapped key formats, but the limit is %d",
			len(d.BlobKinds), MaxBlobKinds)
	}
	for _, kind := range d.BlobKinds {
		if err := validateText("wrapped key format", kind, MaxShortNameLen); err != nil {
			return err
		}
	}

	if len(d.Types) > countKeyTypes(v) {
		return refuse(BadRequest,
			"malformed request: invalid device report: it lists too many key types (%d)", len(d.Types))
	}
	for _, keyType := range d.Types {
		if !SupportsKeyType(v, keyType) {
			return refuse(BadRequest, "malformed request: invalid device report: unknown key type %.40q", keyType)
		}
	}
	return nil
}
