package fsm

import "bytes"

// PublicIndex compares public keys with those of a view. For as many keys as the view has, that is quicker than
// [View.VersionByRequest]. It keeps the view's rows in memory, so drop it with the view.
type PublicIndex struct {
	byRequest map[RequestID]int32
	entries   []publicIndexEntry
}

type publicIndexEntry struct {
	ref       VersionRef
	publicKey []byte // may be part of a page
}

// PublicIndex goes through all versions once.
func (v *View) PublicIndex() *PublicIndex {
	count, spare := v.Count(TableVersions), new(Version)
	index := &PublicIndex{make(map[RequestID]int32, count), make([]publicIndexEntry, 0, count)}
	for _, x := range v.tables.scanFrom(TableVersions, byPrimaryKey, "") {
		version := x.borrow(spare).(*Version)
		index.byRequest[version.Request] = int32(len(index.entries))
		index.entries = append(index.entries, publicIndexEntry{version.Ref(), version.Material.Public})
	}
	return index
}

// Match returns the version that a request made, if its public key ends with these bytes.
func (x *PublicIndex) Match(id RequestID, end []byte) (VersionRef, bool) {
	if i, ok := x.byRequest[id]; ok && bytes.HasSuffix(x.entries[i].publicKey, end) {
		return x.entries[i].ref, true
	}
	return VersionRef{}, false
}
