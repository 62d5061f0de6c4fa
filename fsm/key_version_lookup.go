package fsm

import (
	"crypto/sha256"
	"iter"
	"slices"
)

// Before a key is imported, it is compared with the existing key versions to detect a duplicate.
// This file finds the candidates without reading every version:
//
//   - Imported versions are looked up in an index of their identifiers, such as the public key.
//   - Versions that the cluster generated are not in that index, which saves memory, so they are
//     scanned. The scan skips the subtrees of the version table that contain only imported
//     versions, so that a bulk import does not slow down as it proceeds.
//
// The version table is a copy-on-write B-tree whose leaves hold the rows, usually in encoded form (see
// storedRow). load decodes such a row into a new value, and borrow decodes it into a reusable one.

// importIdentifiers returns the identifiers of an imported version: the values by which a second
// import of the same key can be recognised, and under which the version is indexed. Some of them may
// be empty. v.Imported must not be nil.
func (v *Version) importIdentifiers() [6][]byte {
	var formerBlob []byte // the wrapped key from before a rekey
	if v.Former != nil {
		formerBlob = v.Former.Blob
	}
	return [6][]byte{
		v.Imported.Source[:], // hash of what was submitted for import
		v.Imported.Mark,      // a symmetric key's MAC of a fixed message
		v.Imported.Wrapped,   // hash of the ciphertext in a PKCS #11 blob
		v.Material.Public,    // the public key
		v.Material.Blob,      // the wrapped key
		formerBlob,
	}
}

// importedIndexPrefix returns the prefix of the index entries for the imported versions that have
// the given identifier.
//
// The prefix contains only the start of the identifier's SHA-256, so unrelated versions can share a
// prefix.
//
// An identifier with the length of a SHA-256 is taken to be a hash already. A fingerprint is the
// SHA-256 of a public key, so a public key and its fingerprint yield the same prefix.
func importedIndexPrefix(identifier []byte) string {
	const shortHashSize = 4 // bytes
	if len(identifier) != sha256.Size {
		sum := sha256.Sum256(identifier)
		identifier = sum[:]
	}
	return indexImportedVersions + string(identifier[:shortHashSize])
}

// ImportedWith uses the index to yield the imported versions that have one of the identifiers. An
// identifier is a public key, its fingerprint, a blob, or a field of [Imported].
//
// ImportedWith may also yield unrelated versions, and may yield a version more than once, so the
// caller must check each result.
func (v *View) ImportedWith(identifiers ...[]byte) iter.Seq[*Version] {
	return func(yield func(*Version) bool) {
		for _, identifier := range identifiers {
			prefix := importedIndexPrefix(identifier)
			for version := range scanIndex[*Version](v, TableVersions, prefix, "" /* start */) {
				if !yield(version) {
					return
				}
			}
		}
	}
}

// GeneratedVersions yields the versions that were not imported. The first walk over the table marks
// the subtrees without such versions. After that, the cost depends on the number of results, not on
// the size of the table.
func (v *View) GeneratedVersions() iter.Seq[*Version] {
	return func(yield func(*Version) bool) {
		root := v.tables[TableVersions][byPrimaryKey]
		root.walkGeneratedVersions(new(Version), func(stored storedRow) bool {
			version := stored.load(TableVersions).(*Version)
			if version.Imported != nil {
				return true // skip it, and continue the walk
			}
			return yield(version)
		})
	}
}

// FindVersion returns a version for which match returns true, and reports whether it found one.
//
// To be fast, FindVersion does not call match for every version. The caller passes as identifiers the
// values that match looks for. match is called at least for the versions that have one of those
// values as their public key, as a blob, or in a field of [Imported]. The cost is about that of
// [View.GeneratedVersions].
func (v *View) FindVersion(match func(*Version) bool, identifiers ...[]byte) (found *Version, ok bool) {
	for version := range v.ImportedWith(identifiers...) {
		if match(version) {
			return version, true
		}
	}

	root := v.tables[TableVersions][byPrimaryKey]
	root.walkGeneratedVersions(new(Version), func(stored storedRow) bool {
		// mayContain searches the encoded row, which avoids decoding most rows.
		if !slices.ContainsFunc(identifiers, stored.mayContain) {
			return true // continue the walk
		}
		version := stored.load(TableVersions).(*Version)
		if !match(version) {
			return true
		}
		found = version
		return false
	})
	return found, found != nil
}

// walkGeneratedVersions calls yield for each generated version in the subtree n of the version table.
// If yield returns false, the walk stops and returns false. Rows are decoded into scratch to avoid
// allocations.
//
// yield may also receive imported versions; see [btreeNode.walkLeafFromFirstGenerated].
//
// The walk sets allImported in each tree node that has no generated version beneath it, and later
// walks skip that node. The flag cannot become stale, because a write copies tree nodes instead of
// modifying them.
func (n *btreeNode) walkGeneratedVersions(scratch *Version, yield func(storedRow) bool) bool {
	if n.allImported.Load() {
		return true
	}
	if n.children == nil {
		return n.walkLeafFromFirstGenerated(scratch, yield)
	}

	allImported := true
	for i := range n.page.count() {
		child := n.children[i]
		if !child.walkGeneratedVersions(scratch, yield) {
			return false
		}
		allImported = allImported && child.allImported.Load()
	}
	n.allImported.Store(allImported)
	return true
}

// walkLeafFromFirstGenerated implements walkGeneratedVersions for a leaf. It yields the first generated
// version and every row after it, imported or not. Those later rows cannot affect n.allImported, so
// it saves the cost of decoding them.
func (n *btreeNode) walkLeafFromFirstGenerated(scratch *Version, yield func(storedRow) bool) bool {
	foundGenerated := false
	for i := range n.page.count() {
		stored := n.storedRowAt(i)
		if !foundGenerated {
			version := stored.borrow(scratch).(*Version)
			if version.Imported != nil {
				continue
			}
			foundGenerated = true
		}
		if !yield(stored) {
			return false
		}
	}
	n.allImported.Store(!foundGenerated)
	return true
}
