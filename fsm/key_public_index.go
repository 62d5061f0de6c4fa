package fsm

import "bytes"

// PublicIndex is an in-memory index of the public keys of all key versions in a [View], by the
// request that created each version.
//
// A node tags each key that it creates in its device with the ID of the request. When the node lists
// the device, it uses the index to find the key version for each tag. For that many lookups, building
// the index is faster than calling [View.VersionByRequest] for each one.
//
// The index keeps the view's storage from being garbage collected, so it should not be retained for
// longer than the view.
type PublicIndex struct {
	byRequest map[RequestID]int32 // positions in entries
	entries   []publicIndexEntry
}

// publicIndexEntry describes one key version in a PublicIndex.
type publicIndexEntry struct {
	ref VersionRef

	// publicKey is a DER SubjectPublicKeyInfo, or empty for a symmetric key. It may point into the
	// view's storage, and must not be modified.
	publicKey []byte
}

// PublicIndex builds a [PublicIndex] in a single pass over all versions.
func (v *View) PublicIndex() *PublicIndex {
	count := v.Count(TableVersions)
	index := &PublicIndex{
		byRequest: make(map[RequestID]int32, count),
		entries:   make([]publicIndexEntry, 0, count),
	}
	scratch := new(Version)
	for _, stored := range v.tables.scanFrom(TableVersions, byPrimaryKey, "" /* start */) {
		// borrow decodes the row into scratch without copying its byte slices. They point into the
		// view's storage, so the public key stays valid when scratch is reused.
		version := stored.borrow(scratch).(*Version)
		index.byRequest[version.Request] = int32(len(index.entries))
		index.entries = append(index.entries, publicIndexEntry{ref: version.Ref(), publicKey: version.Material.Public})
	}
	return index
}

// Match returns the version that the given request created, provided that its encoded public key
// ends with suffix. Comparing a suffix lets the caller omit the DER header. The boolean reports
// whether there is such a version.
func (x *PublicIndex) Match(request RequestID, suffix []byte) (VersionRef, bool) {
	if i, ok := x.byRequest[request]; ok && bytes.HasSuffix(x.entries[i].publicKey, suffix) {
		return x.entries[i].ref, true
	}
	return VersionRef{}, false
}
