package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// Attestation is the row that stores a statement which a device signed when it generated a key
// pair, as evidence of where the key version was generated.
//
// The state machine trusts no root certificate, so it cannot distinguish a genuine statement from a forged
// one. To prevent a forgery from displacing the genuine statement, rows are never replaced, and a
// version can have rows from several members. The rows are removed when the version is destroyed.
//
// Who may add a row depends on the version's origin. Its maker is the node whose device generated or imported
// it. A version is foreign if it was generated outside this cluster (see [Version.Foreign]).
//
// Since command version 11.
type Attestation struct {
	Key       KeyID       `cbor:"1,keyasint"`
	N         uint64      `cbor:"2,keyasint"` // version number
	Position  uint64      `cbor:"3,keyasint"` // index among the version's attestations, from 0
	Node      dkek.NodeID `cbor:"4,keyasint"` // member that proposed the attestation
	Format    string      `cbor:"5,keyasint"` // format of Statement, such as hsm.AttestationCVC
	Statement []byte      `cbor:"6,keyasint"`

	// Issuers is the hash of the [IssuerChain] row that stores the device's certificates. They are
	// stored together, as the single byte string Certificates[0] of that row.
	Issuers []byte `cbor:"7,keyasint"`
}

func (*Attestation) table() Table         { return TableAttestations }
func (a *Attestation) primaryKey() string { return versionRowKey(a.Key, a.N) + uint64Key(a.Position) }

// attestationRows returns the attestations of a version, oldest first.
func (v *View) attestationRows(ref VersionRef) (rows []*Attestation) {
	for a := range scanRows[*Attestation](v, TableAttestations, byPrimaryKey, versionRowKey(ref.Key, ref.N)) {
		if a.Key != ref.Key || a.N != ref.N {
			break
		}
		rows = append(rows, a)
	}
	return rows
}

// Attestations returns the stored statements of a version with their certificate chains, oldest
// first. They have not been verified. The caller must not modify their byte slices.
func (v *View) Attestations(ref VersionRef) (attestations []hsm.Attestation) {
	if v.Count(TableAttestations) == 0 {
		return nil
	}
	for _, row := range v.attestationRows(ref) {
		attestation := hsm.Attestation{Format: row.Format, Statement: row.Statement}
		if chain, ok := getRow[*IssuerChain](v, TableIssuers, string(row.Issuers)); ok && len(chain.Certificates) > 0 {
			attestation.Chain = chain.Certificates[0]
		}
		attestations = append(attestations, attestation)
	}
	return attestations
}

// TakesAttestation reports whether the cluster would currently accept another attestation of
// version from node.
func (v *View) TakesAttestation(version *Version, node dkek.NodeID) bool {
	return v.clusterVersion() >= MinCommandVersion(KindKeyAttest) && v.checkCanAttest(version, node) == nil
}

// checkCanAttest checks that node may add an attestation to version.
func (v *View) checkCanAttest(version *Version, node dkek.NodeID) *Error {
	switch {
	case !version.State.Live():
		return refuse(WrongState, "cannot store an attestation: the key version is %s", version.State)
	case len(version.Material.Public) == 0:
		return refuse(BadRequest, "only a key pair can have an attestation")
	case !v.couldOwnMakerDevice(version, node):
		return refuse(NotAllowed,
			"cannot store an attestation: "+
				"the key version was created in another member's device, so only that member can store one")
	case v.attestationLimitReached(version, node):
		return refuse(TooMany,
			"this member cannot store any more attestations for the key version: "+
				"the limit is reached, which does not affect the key")
	}
	return nil
}

// attestationLimitReached reports whether the limits that keep the state bounded prevent node from
// adding an attestation to version.
//
// There are two limits:
//
//   - A version accepts [MaxAttestations] in total. Its maker is exempt, so that other members cannot
//     crowd out the maker's statement.
//   - Each member may add one attestation, or [MaxAttestationsPerMember] if the version is foreign.
func (v *View) attestationLimitReached(version *Version, node dkek.NodeID) bool {
	rows := v.attestationRows(version.Ref())
	if len(rows) >= MaxAttestations && node != version.Material.Maker {
		return true
	}

	fromNode := 0
	for _, row := range rows {
		if row.Node == node {
			fromNode++
		}
	}
	if version.Foreign() {
		return fromNode >= MaxAttestationsPerMember
	}
	return fromNode >= 1
}

// couldOwnMakerDevice reports whether node could have, or have had, the device that generated version.
// Normally only the version's maker qualifies. Any node does if the version was imported, because the
// generating device is then unknown. Any node also does if the maker no longer reports the device,
// because the device may have moved.
func (v *View) couldOwnMakerDevice(version *Version, node dkek.NodeID) bool {
	maker, ok := v.Member(version.Material.Maker)
	makerHasDevice := ok && maker.Device != nil && maker.Device.Serial == version.Material.Serial
	return node == version.Material.Maker || version.Imported != nil || !makerHasDevice
}

// KeyAttest is the command that adds an [Attestation] to a key version. A member proposes it on its
// own behalf, or for an operator who imports the keys of a backup. It has no effect if the version
// already has the same statement with the same chain. Since command version 11.
type KeyAttest struct {
	Version VersionRef `cbor:"1,keyasint"`

	// Public is the fingerprint of the version's public key. Version alone is not enough, because
	// after a restore the same version number may denote a different key.
	Public dkek.Fingerprint `cbor:"2,keyasint"`

	// Format, Statement and Chain are the fields of the device's [hsm.Attestation].
	Format    string `cbor:"3,keyasint"`
	Statement []byte `cbor:"4,keyasint"`
	Chain     []byte `cbor:"5,keyasint"`
}

// NewKeyAttest returns the command that adds attestation to version.
func NewKeyAttest(version *Version, attestation hsm.Attestation) *KeyAttest {
	return &KeyAttest{
		Version:   version.Ref(),
		Public:    version.Material.Fingerprint(),
		Format:    attestation.Format,
		Statement: attestation.Statement,
		Chain:     attestation.Chain,
	}
}

// Kind implements [Body].
func (*KeyAttest) Kind() Kind { return KindKeyAttest }

// IsStoredIn reports whether v already has b's attestation. The chain must match too. Otherwise a
// copy of the statement with a forged chain would prevent the genuine one from being stored.
func (b *KeyAttest) IsStoredIn(v *View) bool {
	return slices.ContainsFunc(v.Attestations(b.Version), func(a hsm.Attestation) bool {
		return a.Format == b.Format && bytes.Equal(a.Statement, b.Statement) && bytes.Equal(a.Chain, b.Chain)
	})
}

// Validate performs the checks that do not depend on the state.
func (b *KeyAttest) Validate() *Error {
	if b.Format == "" || len(b.Statement) == 0 || len(b.Chain) == 0 {
		return refuse(BadRequest,
			"malformed request: an attestation requires a format, a statement and a certificate chain")
	}
	if max(len(b.Statement), len(b.Chain)) > MaxAttestationBytes {
		return refuse(BadRequest, "an attestation's statement and certificate chain must each be at most %d bytes",
			MaxAttestationBytes)
	}
	return validateText("format", b.Format, MaxShortNameLen)
}

func (b *KeyAttest) apply(t *txn) (Value, *Error) {
	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	if err := b.Validate(); err != nil {
		return Value{}, err
	}

	node := t.command.Actor.Node
	// requireMember succeeds if the node acts on its own behalf. Given the first check above, the only
	// alternative is that it acts for an operator.
	byOperator := t.requireMember() != nil
	version, ok := t.Version(b.Version.Key, b.Version.N)
	switch {
	case !ok || version.Material.Fingerprint() != b.Public:
		return Value{}, refuse(NotFound, "key version %s does not exist, or does not have the attested public key",
			t.versionNameOf(b.Version))
	case byOperator && !version.Foreign():
		// An operator's attestation counts towards the limit of the node that proposes it. For a version
		// of the cluster's own, that limit is one. An operator could thus use it up before the node has
		// stored its device's genuine statement.
		return Value{}, refuse(NotAllowed, "%s is not an imported key, so only a node can store its attestation",
			t.versionNameOf(b.Version))
	case b.IsStoredIn(&t.View):
		return Value{}, nil
	}
	if err := t.checkCanAttest(version, node); err != nil {
		return Value{}, err
	}

	position := uint64(len(t.attestationRows(b.Version)))
	issuers := t.retainIssuerChain([][]byte{b.Chain})
	t.putRow(&Attestation{
		Key:       version.Key,
		N:         version.N,
		Position:  position,
		Node:      node,
		Format:    b.Format,
		Statement: b.Statement,
		Issuers:   issuers,
	})
	// A member's own attestation is not audited, since the version's creation or import already was.
	if byOperator {
		t.audit("key attestation", t.versionNameOf(b.Version), "", version.Material.auditAttrs())
	}
	return Value{}, nil
}

// removeAttestations removes all attestations of a version, and releases their certificate chains.
func (t *txn) removeAttestations(ref VersionRef) {
	for _, attestation := range t.attestationRows(ref) {
		t.removeRow(attestation)
		t.releaseIssuerChain(attestation.Issuers)
	}
}
