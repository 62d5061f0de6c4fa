package fsm

import (
	"encoding/binary"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// This file defines the rows of the replicated state that describe keys. A Key has a name and
// settings. The cryptographic material belongs to its numbered Versions, of which each rotation
// adds one. The secret part of a version is stored only as a blob: wrapped under the DKEK, so that
// a device with the DKEK can load it.

// Key is a named key with at least one [Version]. A [Change] identifies the row by the key's name.
type Key struct {
	ID     KeyID       `cbor:"1,keyasint"` // ID of the request that created the key
	Name   string      `cbor:"2,keyasint"` // not reused, even after the key is destroyed
	Type   hsm.KeyType `cbor:"3,keyasint"`
	Usage  Verbs       `cbor:"4,keyasint"`           // permitted operations, a subset of KeyVerbs
	Labels []Label     `cbor:"5,keyasint,omitempty"` // sorted by Label.Key
	Policy KeyPolicy   `cbor:"6,keyasint"`

	// Legacy permits the use of legacy hashes, such as SHA-1. A key of a legacy type, such as
	// RSA-1024, requires it.
	Legacy bool `cbor:"7,keyasint,omitempty"`

	// Created is the log time of the key's creation, in Unix milliseconds.
	Created int64 `cbor:"8,keyasint"`

	// Newest is the highest number that a version of the key has. Lower numbers may be unused.
	Newest uint64 `cbor:"9,keyasint"`

	// Reserved makes rotations skip all version numbers up to and including it. It prevents the reuse of
	// the numbers of versions that are missing from the state, for example after a restore. See
	// [KeyReserve]. Since command version 7.
	Reserved uint64 `cbor:"10,keyasint,omitempty"`

	// Recorded reports that the key is a key pair that the cluster generated while it kept the records of CAs, so that
	// it has revoked nothing else. See [View.KnowsRevocations]. Since command version 15.
	Recorded bool `cbor:"11,keyasint,omitempty"`
}

func (*Key) table() Table           { return TableKeys }
func (k *Key) primaryKey() string   { return k.Name }
func (k *Key) secondaryKey() string { return string(k.ID[:]) }

// Label is a key-value pair with which users annotate a [Key].
type Label struct {
	Key   string `cbor:"1,keyasint"`
	Value string `cbor:"2,keyasint"`
}

// KeyPolicy holds the settings of a key that a [CeremonyKeyPolicy] can change: its options, such as how many devices
// must hold it, and who may use it.
type KeyPolicy struct {
	KeyOptions

	// Clients restricts the use of the key to the callers with these fingerprints, which are in
	// ascending order. An empty list imposes no restriction.
	Clients []dkek.Fingerprint `cbor:"2,keyasint,omitempty"`
}

// VersionState is the stage of its life cycle that a key version has reached.
type VersionState uint8

// A version can switch between Enabled and Disabled. Deleting it makes it Pending, and [Destroy]
// then takes it through Destroying to one of the two final states.
const (
	Enabled         VersionState = 1 // can be used
	Disabled        VersionState = 2 // cannot be used until it is enabled
	Pending         VersionState = 3 // awaits destruction; the deletion can still be cancelled
	Destroying      VersionState = 4 // blob removed; some devices may still hold the version
	Destroyed       VersionState = 5 // no member's confirmation is outstanding
	DestroyedExcept VersionState = 6 // like Destroyed, but an operator waived some confirmations
)

// String returns the name of the state as it appears in messages.
func (s VersionState) String() string {
	names := [...]string{
		"unknown", "enabled", "disabled", "pending deletion", "destroying", "destroyed", "destroyed except",
	}
	if int(s) >= len(names) {
		return names[0]
	}
	return names[s]
}

// Live reports whether a version in this state still has its blob, which is the case if it is
// Enabled, Disabled or Pending.
func (s VersionState) Live() bool { return s >= Enabled && s <= Pending }

// Version is one version of a [Key]. The row remains after the version is destroyed. A [Change]
// identifies the row by the key's ID, followed by the version number as 8 big-endian bytes.
type Version struct {
	Key     KeyID        `cbor:"1,keyasint"`
	N       uint64       `cbor:"2,keyasint"` // version number, 1 or higher
	State   VersionState `cbor:"3,keyasint"`
	Request RequestID    `cbor:"4,keyasint"` // request that created the version; identifies retries
	Created int64        `cbor:"5,keyasint"` // log time, in Unix milliseconds

	// DeleteAfter is the deadline of a Pending version: the log time of its deletion plus the waiting period.
	DeleteAfter int64 `cbor:"6,keyasint,omitempty"`

	// Before is the state before the deletion, which is restored if the deletion is cancelled.
	Before VersionState `cbor:"7,keyasint,omitempty"`

	// Material is the key material. Its Blob is removed when the version is destroyed.
	Material Material `cbor:"8,keyasint"`

	// Imported describes the origin of an imported version. It is nil for a generated one.
	Imported *Imported `cbor:"9,keyasint,omitempty"`

	// Weak is the reason why the version can be guessed and must be replaced. It is empty if no
	// weakness is known. See [KeyWeak].
	Weak string `cbor:"10,keyasint,omitempty"`

	// Adopted marks a version that the cluster lost and got back. A recovery or restore dropped the
	// version from the state, but a device still held it, and it was imported from that device. Since
	// command version 7.
	Adopted bool `cbor:"11,keyasint,omitempty"`

	// Mark is a string that a caller attached when it disabled the version, so that it can later enable
	// just the versions with that mark. See [KeyMarkedState]. Since command version 8.
	Mark string `cbor:"12,keyasint,omitempty"`

	// Deleted records who requested the deletion. It is reset if the deletion is cancelled.
	// Since command version 8.
	Deleted *Attribution `cbor:"13,keyasint,omitempty"`

	// Former is the previous blob of a version that a rekey rewrapped under a new DKEK. Both
	// [DropFormer] and [Destroy] remove it. Since command version 10.
	Former *FormerBlob `cbor:"14,keyasint,omitempty"`

	// Born is the check value of the first DKEK that wrapped the version. It matters after a rekey:
	// whoever has that DKEK can still unwrap the version from an old backup.
	//
	// Born is zero if the first DKEK is, as far as is known, the one in Material.KCV. An import does not
	// know the first DKEK, and may store an estimate or the placeholder [unknownOlderKCV]. Since command
	// version 10.
	Born dkek.KCV `cbor:"15,keyasint,omitzero"`

	// DeleteWait is the whole waiting period of a Pending version, in milliseconds. It is zero if the
	// deletion was requested before command version 15.
	DeleteWait int64 `cbor:"16,keyasint,omitempty"`
}

// postpone moves the deadline of a pending version, which must then wait for at least waitMillis.
func (v *Version) postpone(deadline, waitMillis int64) {
	v.DeleteAfter = deadline
	if v.DeleteWait != 0 {
		v.DeleteWait = max(v.DeleteWait, waitMillis)
	}
}

func (*Version) table() Table           { return TableVersions }
func (v *Version) primaryKey() string   { return versionRowKey(v.Key, v.N) }
func (v *Version) secondaryKey() string { return string(v.Request[:]) }

// Ref returns a reference to the version.
func (v *Version) Ref() VersionRef { return VersionRef{Key: v.Key, N: v.N} }

// VersionRef identifies a version by the ID of its key and its version number.
type VersionRef struct {
	Key KeyID  `cbor:"1,keyasint"`
	N   uint64 `cbor:"2,keyasint"`
}

// versionRowKey returns the primary key of version n in the tables that have rows for versions. The
// number is big-endian, so that the rows of one key sort by version number.
func versionRowKey(id KeyID, n uint64) string {
	buf := make([]byte, 0, len(id)+8)
	buf = append(buf, id[:]...)
	return string(binary.BigEndian.AppendUint64(buf, n))
}

// Material is the key material of a version, as produced by the device that generated or imported
// it. A rewrap after a rekey replaces Blob and KCV.
type Material struct {
	Public   []byte `cbor:"1,keyasint,omitempty"` // DER SubjectPublicKeyInfo; empty for a symmetric key
	Blob     []byte `cbor:"2,keyasint,omitempty"` // private or secret key, wrapped under the DKEK
	BlobKind string `cbor:"3,keyasint"`           // format of Blob, such as hsm.BlobPKCS11

	// Check identifies a symmetric key. It is the key's 16-byte MAC of [KeyCheckMessage], and is
	// empty for a key pair.
	Check []byte `cbor:"4,keyasint,omitempty"`

	KCV         dkek.KCV    `cbor:"5,keyasint"` // check value of the DKEK that wraps Blob
	Maker       dkek.NodeID `cbor:"6,keyasint"` // node whose device generated or imported the key
	Serial      string      `cbor:"7,keyasint"` // serial number of that device
	Incarnation uint64      `cbor:"8,keyasint"` // incarnation of the cluster at that time
}

// keyCheckMACSize is the size in bytes of the MACs that identify a symmetric key: [Material.Check]
// and [Imported.Mark].
const keyCheckMACSize = 16

// KeyCheckMessage returns the message whose MAC becomes the [Material.Check] of the symmetric key
// that request id creates. A node later computes the MAC again to confirm that an object in its
// device is the same key.
func KeyCheckMessage(id RequestID) []byte {
	return append([]byte("keycustodian v1 key check\x00"), id[:]...)
}

// validate checks that m is acceptable for a new version of a key of the given type. The material
// must be well formed, come from the proposing node's device in the current incarnation, and be
// wrapped under the current DKEK.
//
// The exception is an import from a device that still has the former DKEK after a rekey ([KeyImport.Former]),
// for which t.importsFormerBlob is set. That material must be wrapped under the former DKEK, and a rewrap
// under the current one must still be possible.
func (m *Material) validate(t *txn, keyType hsm.KeyType) *Error {
	current, ok := t.ProvenSharing()
	if !ok {
		return refuse(WrongState, "the cluster has no verified DKEK yet: create the DKEK first")
	}
	if t.importsFormerBlob {
		if err := t.checkAdoptUnderFormer(m); err != nil {
			return err
		}
	} else if m.KCV != current.KCV {
		// During a rekey, some devices still have the former DKEK, and a key from such a device is
		// refused. A refusal is normally recorded and returned to every retry of the request. This one
		// is not, so that a retry can succeed on a device with the new DKEK.
		t.skipResultRecord = t.IsFormer(m.KCV)
		return refuse(Conflict,
			"the key is wrapped under a different DKEK: its check value is %v, but the cluster's is %v",
			m.KCV, current.KCV)
	}

	switch {
	case len(m.Blob) == 0 || len(m.Blob) > MaxBlobBytes:
		return refuse(BadRequest, "invalid wrapped key of %d bytes: must be 1 to %d bytes", len(m.Blob), MaxBlobBytes)
	case m.Incarnation != t.cluster().Incarnation:
		return refuse(Conflict,
			"the cluster was recovered or restored after the key was generated (incarnation %d, now %d)",
			m.Incarnation, t.cluster().Incarnation)
	case m.Maker != t.command.Actor.Node:
		return refuse(NotAllowed, "a new key must be submitted by the node that generated or imported it")
	case m.BlobKind == "":
		return refuse(BadRequest, "invalid wrapped key: its format is not specified")
	}
	if err := validateText("wrapped key format", m.BlobKind, MaxShortNameLen); err != nil {
		return err
	}
	if err := t.checkReportedDevice(m.Maker, m.Serial); err != nil {
		return err
	}
	return m.validateIdentity(keyType)
}

// validateIdentity checks that m has the public key or the check value that identifies a key of the given type.
func (m *Material) validateIdentity(keyType hsm.KeyType) *Error {
	if keyType.Symmetric() {
		if len(m.Check) != keyCheckMACSize || len(m.Public) != 0 {
			return refuse(BadRequest, "invalid key: a symmetric key must have a 16-byte check value and no public key")
		}
		return nil
	}
	if len(m.Check) != 0 {
		return refuse(BadRequest, "invalid key: only a symmetric key can have a check value")
	}
	return validatePublicKey(m.Public, keyType)
}

// checkReportedDevice checks that node is a member, and that the device which it last reported has
// the given serial number.
func (t *txn) checkReportedDevice(node dkek.NodeID, serial string) *Error {
	member, err := t.lookupMember(node)
	if err != nil {
		return err
	}
	if member.Device == nil || member.Device.Serial != serial {
		return refuse(Conflict,
			"device %.64q is not the device that member %s last reported: the member must report it first",
			serial, member.Name)
	}
	return nil
}

// validateLabels checks that the labels are plain text within the size limits, and that their keys
// are non-empty and strictly ascending.
func validateLabels(labels []Label) *Error {
	if len(labels) > MaxLabels {
		return refuse(TooMany, "a key can have at most %d labels", MaxLabels)
	}
	for i, label := range labels {
		if label.Key == "" || (i > 0 && labels[i-1].Key >= label.Key) {
			return refuse(BadRequest, "label keys must be non-empty, distinct and sorted")
		}
		if err := validateText("label key", label.Key, MaxLabelKeyLen); err != nil {
			return err
		}
		if err := validateText("label value", label.Value, MaxLabelValueLen); err != nil {
			return err
		}
	}
	return nil
}

// validate checks that p is within the limits, and that its clients are strictly ascending.
func (p KeyPolicy) validate() *Error {
	if err := p.KeyOptions.validate(); err != nil {
		return err
	}
	if len(p.Clients) > MaxKeyClients {
		return refuse(TooMany, "a key can be restricted to at most %d clients", MaxKeyClients)
	}
	for i := 1; i < len(p.Clients); i++ {
		if slices.Compare(p.Clients[i-1][:], p.Clients[i][:]) >= 0 {
			return refuse(BadRequest, "the clients of a key must be distinct and sorted by fingerprint")
		}
	}
	return nil
}

// DefaultUsage returns the usage for a key whose creator specifies none. It consists of the
// [SupportedVerbs], except that a key that can sign is not also used for key agreement (Derive).
func DefaultUsage(keyType hsm.KeyType) Verbs {
	supported := SupportedVerbs(keyType)
	if supported&Sign != 0 {
		return supported &^ Derive
	}
	return supported
}

// SupportedVerbs returns the operations that a key of the given type can perform, or 0 for an
// unknown type.
func SupportedVerbs(keyType hsm.KeyType) Verbs {
	switch keyType.Family() {
	case hsm.FamilyRSA:
		return Sign | Verify | Encrypt | Decrypt
	case hsm.FamilyEC:
		return Sign | Verify | Derive
	case hsm.FamilyEd25519, hsm.FamilyMLDSA:
		return Sign | Verify
	case hsm.FamilyAES:
		return Encrypt | Decrypt | MAC
	case hsm.FamilyHMAC:
		return MAC
	}
	return 0
}
