package fsm

import (
	"crypto/sha256"
	"iter"
	"slices"
)

// identities returns the values by which an import recognises an imported version. Some may be empty.
func (v *Version) identities() [6][]byte {
	values := [6][]byte{v.Imported.Source[:], v.Imported.Mark, v.Imported.Wrapped, v.Material.Public, v.Material.Blob}
	if v.Former != nil {
		values[5] = v.Former.Blob
	}
	return values
}

// importedList is the same for a value and for its SHA-256. It has only a short hash, so it may have other versions too.
func importedList(value []byte) string {
	if len(value) != sha256.Size {
		sum := sha256.Sum256(value)
		value = sum[:]
	}
	return listImported + string(value[:4])
}

// ImportedWith yields the imported versions that have one of these values as their public key, its fingerprint, a blob
// or a field of [Imported]. It may yield others, and one twice. It does not go through the versions.
func (v *View) ImportedWith(values ...[]byte) iter.Seq[*Version] {
	return func(yield func(*Version) bool) {
		for _, value := range values {
			for version := range inList[*Version](v, TableVersions, importedList(value), "") {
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
		v.tables[TableVersions][byKey].generated(new(Version), func(x record) bool {
			version := x.of(TableVersions).(*Version)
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
	v.tables[TableVersions][byKey].generated(new(Version), func(x record) bool {
		if slices.ContainsFunc(values, x.mayHave) {
			if version := x.of(TableVersions).(*Version); same(version) {
				found = version
			}
		}
		return found == nil
	})
	return found, found != nil
}

// generated yields the records of all versions that were not imported, and some others of the same leaves. It
// notes the nodes that have none, and passes over them from then on. It returns false if yield did.
func (n *tree) generated(spare *Version, yield func(record) bool) bool {
	if n.allImported.Load() {
		return true
	}
	all := true
	for i := range n.page.count() {
		if n.children != nil {
			if !n.children[i].generated(spare, yield) {
				return false
			}
			all = all && n.children[i].allImported.Load()
		} else if all = all && n.record(i).peek(spare).(*Version).Imported != nil; !all && !yield(n.record(i)) {
			return false
		}
	}
	n.allImported.Store(all)
	return true
}
