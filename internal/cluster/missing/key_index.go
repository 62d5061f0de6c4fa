package missing

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// A versionID is a hash of one property by which a key version can be recognised in another state.
type versionID [16]byte

// versionIDs returns the properties of v, a version of the named key. Two versions that share one are the same,
// unless their [generatedID] values differ.
//
// No single property survives everything. A rekey changes the wrapped key, and a destruction removes it. An import
// changes the creation time, unless it is part of a rebuild, and can change the name.
func versionIDs(name string, v *fsm.Version) []versionID {
	ids := []versionID{numberedID(name, v.N, v.FirstCreated())}
	values := [][]byte{v.Material.Public, v.Material.Blob}
	if v.Former != nil {
		values = append(values, v.Former.Blob)
	}
	if v.Imported != nil {
		values = append(values, v.Imported.Mark)
		if source := v.Imported.Source; source != (dkek.Hash{}) { // the hash of the wrapped key that was imported
			ids = append(ids, versionID(source[:]))
		}
	}
	for _, value := range values {
		if len(value) > 0 {
			ids = append(ids, hashID(value))
		}
	}
	return ids
}

// rowID identifies a version's row and its key material. Neither a rekey nor the version's destruction changes it.
func rowID(v *fsm.Version) versionID {
	return hashID(slices.Concat(binary.BigEndian.AppendUint64(v.Key[:], v.N), v.Material.Public, v.Material.Check))
}

// generatedID identifies the key material of a version that its cluster generated, even after its destruction. It is
// zero for any other version. It distinguishes two keys with the same name, number and creation time, which can exist
// because the log's time can stand still or repeat.
func generatedID(v *fsm.Version) versionID {
	if v.Imported != nil || v.Adopted {
		return versionID{}
	}
	return hashID(slices.Concat(v.Material.Public, v.Material.Check))
}

// anyTime replaces the creation time in the ID of a symmetric version that was adopted from a device's quarantine. Only
// its name and number connect such a version with the one that the cluster had lost.
const anyTime = -1

func numberedID(name string, number uint64, created int64) versionID {
	encoded := binary.BigEndian.AppendUint64([]byte(name), number)
	return hashID(binary.BigEndian.AppendUint64(encoded, uint64(created)))
}

func hashID(value []byte) versionID {
	sum := sha256.Sum256(value)
	return versionID(sum[:])
}

// A keySummary holds what a comparison needs of a key, and omits the rest to save memory.
type keySummary struct {
	name         string
	clients      []dkek.Fingerprint // see [fsm.KeyPolicy.Clients]
	isRestricted bool               // a command restricts the state's key to these clients; unset in a keyIndex

	numbers   []uint64 // the numbers of its versions; set only in a keyIndex
	enabled   []uint64 // the numbers of the enabled ones; set only in a keyIndex
	live      int      // the number of live ones; set only in a keyIndex
	generated []uint64 // the numbers of those generated in the cluster; set only in a keyIndex
}

// An indexedVersion is a key version of the examined state.
type indexedVersion struct {
	key       *keySummary
	number    uint64
	state     fsm.VersionState
	generated versionID // see generatedID
}

// differsFrom reports whether v is known to be another key.
func (x *indexedVersion) differsFrom(v *fsm.Version) bool {
	other := generatedID(v)
	return x.generated != versionID{} && other != versionID{} && x.generated != other
}

// A keyIndex finds the keys and versions of the examined state. Its add methods are the callbacks of a [keyScanner].
type keyIndex struct {
	byID     map[fsm.KeyID]*keySummary
	byName   map[string]*keySummary
	versions map[versionID]*indexedVersion
}

func newKeyIndex() *keyIndex {
	return &keyIndex{
		byID:     map[fsm.KeyID]*keySummary{},
		byName:   map[string]*keySummary{},
		versions: map[versionID]*indexedVersion{},
	}
}

func (x *keyIndex) addKey(key *fsm.Key) {
	summary := &keySummary{name: key.Name, clients: key.Policy.Clients}
	x.byID[key.ID], x.byName[key.Name] = summary, summary
}

func (x *keyIndex) addVersion(v *fsm.Version) {
	key := x.byID[v.Key]
	if key == nil {
		return // possible only in a forged backup
	}
	key.numbers = append(key.numbers, v.N)
	if !v.Foreign() {
		key.generated = append(key.generated, v.N)
	}
	if v.State == fsm.Enabled {
		key.enabled = append(key.enabled, v.N)
	}
	if v.State.Live() {
		key.live++
	}
	indexed := &indexedVersion{key: key, number: v.N, state: v.State, generated: generatedID(v)}
	for _, id := range versionIDs(key.name, v) {
		x.versions[id] = indexed
	}
	if v.Adopted && len(v.Material.Public) == 0 {
		x.versions[numberedID(key.name, v.N, anyTime)] = indexed
	}
}

// find returns the state's counterpart of v, another state's version, or nil. ids are the [versionIDs] of v.
func (x *keyIndex) find(name string, v *fsm.Version, ids []versionID) *indexedVersion {
	for _, id := range ids {
		if found := x.versions[id]; found != nil && !found.differsFrom(v) {
			return found
		}
	}
	return x.versions[numberedID(name, v.N, anyTime)]
}
