package backupdiff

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

// A versionIndex recognises the key versions of a state. Its add methods are the callbacks of a scan of that state.
type versionIndex struct {
	names    map[fsm.KeyID]string
	versions map[versionID]versionID // from each of a version's [versionIDs] to its [generatedID]
}

func newVersionIndex() *versionIndex {
	return &versionIndex{names: map[fsm.KeyID]string{}, versions: map[versionID]versionID{}}
}

func (x *versionIndex) addKey(key *fsm.Key) { x.names[key.ID] = key.Name }

func (x *versionIndex) addVersion(v *fsm.Version) {
	name, ok := x.names[v.Key]
	if !ok {
		return // possible only in a forged backup
	}
	generated := generatedID(v)
	for _, id := range versionIDs(name, v) {
		x.versions[id] = generated
	}
	if v.Adopted && len(v.Material.Public) == 0 {
		x.versions[numberedID(name, v.N, anyTime)] = generated
	}
}

// has reports whether the state has a counterpart of v, another state's version of the named key.
func (x *versionIndex) has(name string, v *fsm.Version) bool {
	generated := generatedID(v)
	for _, id := range versionIDs(name, v) {
		own, found := x.versions[id]
		isOtherKey := own != versionID{} && generated != versionID{} && own != generated
		if found && !isOtherKey {
			return true
		}
	}
	_, wasAdopted := x.versions[numberedID(name, v.N, anyTime)]
	return wasAdopted
}
