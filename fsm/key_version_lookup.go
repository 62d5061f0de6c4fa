package fsm

import (
	"crypto/sha256"
	"iter"
	"slices"
)

// importIdentifiers returns the values by which an import recognises an imported version. Some may be empty.
func (v *Version) importIdentifiers() [6][]byte {
	values := [6][]byte{v.Imported.Source[:], v.Imported.Mark, v.Imported.Wrapped, v.Material.Public, v.Material.Blob}
	if v.Former != nil {
		values[5] = v.Former.Blob
	}
	return values
}

// importedIndexPrefix is the same for a value and for its SHA-256. It has only a short hash, so it may have other versions too.
func importedIndexPrefix(value []byte) string {
	if len(value) != sha256.Size {
		sum := sha256.Sum256(value)
		value = sum[:]
	}
	return indexImportedVersions + string(value[:4])
}

// ImportedWith yields the imported versions that have one of these values as their public key, its fingerprint, a blob
// or a field of [Imported]. It may yield others, and one twice. It does not go through the versions.
func (v *View) ImportedWith(values ...[]byte) iter.Seq[*Version] {
	return func(yield func(*Version) bool) {
		for _, value := range values {
			for version := range scanIndex[*Version](v, TableVersions, importedIndexPrefix(value), "") {
				if !yield(version) {
					return
				}
			}
		}
	}
}

// GeneratedVersions yields the versions that were not imported or adopted, in a time that grows only with their number.
func (v *View) GeneratedVersions() iter.Seq[*Version] {
	return func(yield func(*Version) bool) {
		v.tables[TableVersions][byPrimaryKey].walkGeneratedVersions(new(Version), func(x storedRow) bool {
			version := x.load(TableVersions).(*Version)
			return version.Imported != nil || yield(version)
		})
	}
}

// FindVersion returns a version that same accepts. It asks at least about all that have one of these values as their
// public key, a blob or a field of [Imported]. Its time grows only with the number of [View.GeneratedVersions].
func (v *View) FindVersion(same func(*Version) bool, values ...[]byte) (found *Version, ok bool) {
	for version := range v.ImportedWith(values...) {
		if same(version) {
			return version, true
		}
	}
	v.tables[TableVersions][byPrimaryKey].walkGeneratedVersions(new(Version), func(x storedRow) bool {
		if slices.ContainsFunc(values, x.mayContain) {
			if version := x.load(TableVersions).(*Version); same(version) {
				found = version
			}
		}
		return found == nil
	})
	return found, found != nil
}

// walkGeneratedVersions yields the records of all versions that were not imported, and some others of the same leaves. It
// notes the nodes that have none, and passes over them from then on. It returns false if yield did.
func (n *btreeNode) walkGeneratedVersions(spare *Version, yield func(storedRow) bool) bool {
	if n.allImported.Load() {
		return true
	}
	all := true
	for i := range n.page.count() {
		if n.children != nil {
			if !n.children[i].walkGeneratedVersions(spare, yield) {
				return false
			}
			all = all && n.children[i].allImported.Load()
		} else if all = all && n.storedRowAt(i).borrow(spare).(*Version).Imported != nil; !all && !yield(n.storedRowAt(i)) {
			return false
		}
	}
	n.allImported.Store(all)
	return true
}
