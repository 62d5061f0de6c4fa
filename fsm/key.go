package fsm

import (
	"encoding/binary"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// Key is a named key with at least one version. Its change key is the name.
type Key struct {
	ID     KeyID       `cbor:"1,keyasint"` // the request that created it
	Name   string      `cbor:"2,keyasint"` // never used for another key
	Type   hsm.KeyType `cbor:"3,keyasint"`
	Usage  Verbs       `cbor:"4,keyasint"` // within KeyVerbs
	Labels []Label     `cbor:"5,keyasint,omitempty"`
	Policy KeyPolicy   `cbor:"6,keyasint"`
	Legacy bool        `cbor:"7,keyasint,omitempty"` // permission for legacy algorithms
	// Created is in the log's time, Unix milliseconds.
	Created int64  `cbor:"8,keyasint"`
	Newest  uint64 `cbor:"9,keyasint"` // number of the newest version; lower numbers may have none
	// Reserved is the highest number that a rotation must not give. Since version 7.
	Reserved uint64 `cbor:"10,keyasint,omitempty"`
}

func (*Key) table() Table           { return TableKeys }
func (k *Key) primaryKey() string   { return k.Name }
func (k *Key) secondaryKey() string { return string(k.ID[:]) }

// Label is a key's annotation. Labels are ascending by key.
type Label struct {
	Key   string `cbor:"1,keyasint"`
	Value string `cbor:"2,keyasint"`
}

// KeyPolicy is the policy of one key.
type KeyPolicy struct {
	// Copies is how many devices must hold a version before it is acknowledged; 0
	// means the cluster's policy.
	Copies int `cbor:"1,keyasint,omitempty"`
	// Clients, where not empty, are the only clients that may use the key, ascending.
	Clients []dkek.Fingerprint `cbor:"2,keyasint,omitempty"`
}

// VersionState says what may be done with a version.
type VersionState uint8

const (
	Enabled         VersionState = 1
	Disabled        VersionState = 2
	Pending         VersionState = 3 // deletion is due at DeleteAfter and can be taken back
	Destroying      VersionState = 4 // the blob is gone; devices have yet to confirm
	Destroyed       VersionState = 5 // all devices confirmed
	DestroyedExcept VersionState = 6 // an operator waived some devices
)

func (s VersionState) String() string {
	names := [...]string{"unknown", "enabled", "disabled", "pending deletion", "destroying", "destroyed", "destroyed except"}
	if int(s) >= len(names) {
		return names[0]
	}
	return names[s]
}

// Live tells whether the version has a blob.
func (s VersionState) Live() bool { return s >= Enabled && s <= Pending }

// Version is one version of a key. Its change key is the key's ID and the
// number, 8 bytes big endian.
type Version struct {
	Key     KeyID        `cbor:"1,keyasint"`
	N       uint64       `cbor:"2,keyasint"` // from 1
	State   VersionState `cbor:"3,keyasint"`
	Request RequestID    `cbor:"4,keyasint"` // the one that made it, kept as long as the row
	Created int64        `cbor:"5,keyasint"`
	// DeleteAfter is when a pending version may be destroyed, in the log's time.
	// Before is the state to which it returns if the deletion is taken back.
	DeleteAfter int64        `cbor:"6,keyasint,omitempty"`
	Before      VersionState `cbor:"7,keyasint,omitempty"`
	Material    Material     `cbor:"8,keyasint"` // without the blob once it is destroyed
	// Imported, where the key was made outside the cluster, is what is known of that.
	Imported *Imported `cbor:"9,keyasint,omitempty"`
	// Weak says why the key can be guessed and must be replaced; empty: it is not known to be weak.
	Weak string `cbor:"10,keyasint,omitempty"`
	// Adopted says that it was imported from a device that kept it from an earlier incarnation.
	// Since version 7.
	Adopted bool `cbor:"11,keyasint,omitempty"`
	// Mark is that of the [KeyMarkedState] that disabled it, while nothing else has. Since version 8.
	Mark string `cbor:"12,keyasint,omitempty"`
	// Deleted says who asked for its deletion, unless that was taken back. Since version 8.
	Deleted *Attribution `cbor:"13,keyasint,omitempty"`
	// Former is the blob from before a rewrap, until it is dropped. Since version 10.
	Former *FormerBlob `cbor:"14,keyasint,omitempty"`
	// Born is the check value of the first DKEK that wrapped it, if that is not the one of Material. Since version 10.
	Born dkek.KCV `cbor:"15,keyasint,omitzero"`
}

func (*Version) table() Table           { return TableVersions }
func (v *Version) primaryKey() string   { return versionRowKey(v.Key, v.N) }
func (v *Version) secondaryKey() string { return string(v.Request[:]) }

// Ref names the version.
func (v *Version) Ref() VersionRef { return VersionRef{Key: v.Key, N: v.N} }

// VersionRef names a version.
type VersionRef struct {
	Key KeyID  `cbor:"1,keyasint"`
	N   uint64 `cbor:"2,keyasint"`
}

func versionRowKey(id KeyID, n uint64) string {
	return string(binary.BigEndian.AppendUint64(append(make([]byte, 0, 24), id[:]...), n))
}

// Material is what a device made: the public half, and the private half wrapped under the DKEK.
type Material struct {
	Public   []byte `cbor:"1,keyasint,omitempty"` // DER SubjectPublicKeyInfo; none for AES
	Blob     []byte `cbor:"2,keyasint,omitempty"` // wrapped
	BlobKind string `cbor:"3,keyasint"`
	// Check, for AES only, is the 16-byte CMAC of [KeyCheckMessage].
	Check       []byte      `cbor:"4,keyasint,omitempty"`
	KCV         dkek.KCV    `cbor:"5,keyasint"` // of the DKEK that it is wrapped under
	Maker       dkek.NodeID `cbor:"6,keyasint"`
	Serial      string      `cbor:"7,keyasint"` // of the maker's device
	Incarnation uint64      `cbor:"8,keyasint"` // in which it was made
}

// KeyCheckMessage is the message over which an AES key computes a CMAC when it is made.
// The CMAC shows later whether a restored key is the same one.
func KeyCheckMessage(id RequestID) []byte {
	return append([]byte("keycustodian v1 key check\x00"), id[:]...)
}

func (m *Material) validate(t *txn, keyType hsm.KeyType) *Error {
	proven, ok := t.ProvenSharing()
	if !ok {
		return refuse(WrongState, "there is no proven DKEK yet: create it first")
	}
	if t.importsFormerBlob {
		if err := t.checkAdoptUnderFormer(m); err != nil {
			return err
		}
	}
	switch {
	case m.KCV != proven.KCV && !t.importsFormerBlob:
		t.skipResultRecord = t.IsFormer(m.KCV)
		return refuse(Conflict, "key is wrapped under a DKEK with check value %v, the cluster's is %v", m.KCV, proven.KCV)
	case len(m.Blob) == 0 || len(m.Blob) > MaxBlobBytes:
		return refuse(BadRequest, "blob of %d bytes: want 1 to %d", len(m.Blob), MaxBlobBytes)
	case m.Incarnation != t.cluster().Incarnation:
		return refuse(Conflict, "key was made in incarnation %d, this is %d", m.Incarnation, t.cluster().Incarnation)
	case m.Maker != t.command.Actor.Node:
		return refuse(NotAllowed, "only its maker proposes a key")
	case m.BlobKind == "":
		return refuse(BadRequest, "blob without a kind")
	}
	if err := validateText("blob kind", m.BlobKind, MaxShortNameLen); err != nil {
		return err
	}
	if err := t.checkReportedDevice(m.Maker, m.Serial); err != nil {
		return err
	}
	if keyType.Symmetric() {
		if len(m.Check) != 16 || len(m.Public) != 0 {
			return refuse(BadRequest, "a symmetric key has a check of 16 bytes and no public half")
		}
		return nil
	}
	if len(m.Check) != 0 {
		return refuse(BadRequest, "only a symmetric key has a check")
	}
	return validatePublicKey(m.Public, keyType)
}

// checkReportedDevice checks that a device is the one that the node last reported.
func (t *txn) checkReportedDevice(node dkek.NodeID, serial string) *Error {
	m, err := t.lookupMember(node)
	if err != nil {
		return err
	}
	if m.Device == nil || m.Device.Serial != serial {
		return refuse(Conflict, "device %.64q is not the one that %s reported: report it first", serial, m.Name)
	}
	return nil
}

func validateLabels(labels []Label) *Error {
	if len(labels) > MaxLabels {
		return refuse(TooMany, "%d labels at most", MaxLabels)
	}
	for i, l := range labels {
		if l.Key == "" || i > 0 && labels[i-1].Key >= l.Key {
			return refuse(BadRequest, "labels: want distinct keys in order")
		}
		if err := validateText("label key", l.Key, MaxLabelKeyLen); err != nil {
			return err
		}
		if err := validateText("label value", l.Value, MaxLabelValueLen); err != nil {
			return err
		}
	}
	return nil
}

func (p KeyPolicy) validate() *Error {
	if p.Copies < 0 || p.Copies > MaxVoters {
		return refuse(BadRequest, "copies %d: want 1 to %d", p.Copies, MaxVoters)
	}
	if len(p.Clients) > MaxKeyClients {
		return refuse(TooMany, "%d clients of one key at most", MaxKeyClients)
	}
	for i := 1; i < len(p.Clients); i++ {
		if slices.Compare(p.Clients[i-1][:], p.Clients[i][:]) >= 0 {
			return refuse(BadRequest, "clients of a key: want them distinct and ascending")
		}
	}
	return nil
}

// DefaultUsage returns what a key is for if the caller does not say it: all that its type can do,
// except that a key that can sign is not for key agreement too.
func DefaultUsage(keyType hsm.KeyType) Verbs {
	usable := SupportedVerbs(keyType)
	if usable&Sign != 0 {
		return usable &^ Derive
	}
	return usable
}

// SupportedVerbs returns all verbs that a type of key supports.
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
