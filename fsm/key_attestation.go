package fsm

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// Attestation is a statement that a device signed when it made a version. The state trusts no root certificate, so it
// cannot tell a true statement from a false one. Therefore no row is ever replaced, and a version can have rows from
// several members. Since version 11.
type Attestation struct {
	Key       KeyID       `cbor:"1,keyasint"`
	N         uint64      `cbor:"2,keyasint"`
	Position  uint64      `cbor:"3,keyasint"` // among the rows of the version, from 0
	Node      dkek.NodeID `cbor:"4,keyasint"` // which proposed it
	Format    string      `cbor:"5,keyasint"`
	Statement []byte      `cbor:"6,keyasint"`
	// Issuers is the Hash of the [Issuers] row whose only element is the device's chain.
	Issuers []byte `cbor:"7,keyasint"`
}

func (*Attestation) table() Table         { return TableAttestations }
func (a *Attestation) primaryKey() string { return versionRowKey(a.Key, a.N) + uint64Key(a.Position) }

func (v *View) attestationRows(ref VersionRef) (rows []*Attestation) {
	for a := range scanRows[*Attestation](v, TableAttestations, byPrimaryKey, versionRowKey(ref.Key, ref.N)) {
		if a.Key != ref.Key || a.N != ref.N {
			break
		}
		rows = append(rows, a)
	}
	return rows
}

// Attestations returns the statements that are stored for a version, the oldest first. They are not verified.
// Do not change their bytes.
func (v *View) Attestations(ref VersionRef) (all []hsm.Attestation) {
	if v.Count(TableAttestations) == 0 {
		return nil
	}
	for _, row := range v.attestationRows(ref) {
		a := hsm.Attestation{Format: row.Format, Statement: row.Statement}
		if issuers, ok := getRow[*IssuerChain](v, TableIssuers, string(row.Issuers)); ok && len(issuers.Certificates) > 0 {
			a.Chain = issuers.Certificates[0]
		}
		all = append(all, a)
	}
	return all
}

// TakesAttestation reports whether a node may add a statement to a version now.
func (v *View) TakesAttestation(version *Version, node dkek.NodeID) bool {
	return v.clusterVersion() >= MinCommandVersion(KindKeyAttest) && v.checkCanAttest(version, node) == nil
}

func (v *View) checkCanAttest(version *Version, node dkek.NodeID) *Error {
	rows := v.attestationRows(version.Ref())
	isFull := len(rows) >= MaxAttestations && node != version.Material.Maker
	own := len(slices.DeleteFunc(rows, func(a *Attestation) bool { return a.Node != node }))
	switch {
	case !version.State.Live():
		return refuse(WrongState, "the version is %s", version.State)
	case len(version.Material.Public) == 0:
		return refuse(BadRequest, "only a key pair has an attestation")
	case !v.couldOwnMakerDevice(version, node):
		return refuse(NotAllowed, "the version was made in the device of another member")
	case isFull || own >= MaxAttestationsPerMember || own > 0 && !version.Foreign():
		return refuse(TooMany, "the version takes no further attestation from this member")
	}
	return nil
}

// couldOwnMakerDevice reports whether the device that made a version can be, or can have been, that of a node.
func (v *View) couldOwnMakerDevice(version *Version, node dkek.NodeID) bool {
	maker, ok := v.Member(version.Material.Maker)
	stillThere := ok && maker.Device != nil && maker.Device.Serial == version.Material.Serial
	return node == version.Material.Maker || version.Imported != nil || !stillThere
}

// KeyAttest stores what a device signed when it made a version. A member proposes it by itself, or for an operator
// who imports the keys of a backup. A statement that the version already has changes nothing. Since version 11.
type KeyAttest struct {
	Version VersionRef `cbor:"1,keyasint"`
	// Public is the fingerprint of the version's public key. After a restore, its number may mean another key.
	Public    dkek.Fingerprint `cbor:"2,keyasint"`
	Format    string           `cbor:"3,keyasint"`
	Statement []byte           `cbor:"4,keyasint"`
	Chain     []byte           `cbor:"5,keyasint"`
}

// NewKeyAttest returns the command that stores a statement with a version.
func NewKeyAttest(v *Version, a hsm.Attestation) *KeyAttest {
	return &KeyAttest{
		Version: v.Ref(), Public: v.Material.Fingerprint(), Format: a.Format, Statement: a.Statement, Chain: a.Chain,
	}
}

func (*KeyAttest) Kind() Kind { return KindKeyAttest }

// IsStoredIn reports whether a state already has this statement with this chain.
func (b *KeyAttest) IsStoredIn(v *View) bool {
	return slices.ContainsFunc(v.Attestations(b.Version), func(a hsm.Attestation) bool {
		return a.Format == b.Format && bytes.Equal(a.Statement, b.Statement) && bytes.Equal(a.Chain, b.Chain)
	})
}

// Validate does the checks that need no state.
func (b *KeyAttest) Validate() *Error {
	if b.Format == "" || len(b.Statement) == 0 || len(b.Chain) == 0 {
		return refuse(BadRequest, "an attestation needs a format, a statement and a chain")
	}
	if max(len(b.Statement), len(b.Chain)) > MaxAttestationBytes {
		return refuse(BadRequest, "statement and chain of an attestation have %d bytes each at most", MaxAttestationBytes)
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
	node, byOperator := t.command.Actor.Node, t.requireMember() != nil
	v, ok := t.Version(b.Version.Key, b.Version.N)
	switch {
	case !ok || v.Material.Fingerprint() != b.Public:
		return Value{}, refuse(NotFound, "no version %s with this public key", t.versionNameOf(b.Version))
	case byOperator && !v.Foreign():
		return Value{}, refuse(NotAllowed, "%s is not imported: only a node stores its attestation", t.versionNameOf(b.Version))
	case b.IsStoredIn(&t.View):
		return Value{}, nil
	}
	if err := t.checkCanAttest(v, node); err != nil {
		return Value{}, err
	}
	t.putRow(&Attestation{
		Key: v.Key, N: v.N, Position: uint64(len(t.attestationRows(b.Version))), Node: node,
		Format: b.Format, Statement: b.Statement, Issuers: t.retainIssuerChain([][]byte{b.Chain}),
	})
	if byOperator { // otherwise it is a part of the key's creation, which has its record
		t.audit("key attestation", t.versionNameOf(b.Version), "", v.Material.auditAttrs())
	}
	return Value{}, nil
}

func (t *txn) removeAttestations(ref VersionRef) {
	for _, a := range t.attestationRows(ref) {
		t.removeRow(a)
		t.releaseIssuerChain(a.Issuers)
	}
}
