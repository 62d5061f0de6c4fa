package fsm

import "bytes"

// PublicIndex compares public keys with those of a view. For as many keys as the view has, that is quicker than
// [View.VersionByRequest]. It keeps the view's rows in memory, so drop it with the view.
type PublicIndex struct {
	places   map[RequestID]int32
	versions []indexedPublic
}

type indexedPublic struct {
	ref    VersionRef
	public []byte // may be part of a page
}

// PublicIndex goes through all versions once.
func (v *View) PublicIndex() *PublicIndex {
	count, spare := v.Count(TableVersions), new(Version)
	index := &PublicIndex{make(map[RequestID]int32, count), make([]indexedPublic, 0, count)}
	for _, x := range v.tables.from(TableVersions, byKey, "") {
		version := x.peek(spare).(*Version)
		index.places[version.Request] = int32(len(index.versions))
		index.versions = append(index.versions, indexedPublic{version.Ref(), version.Material.Public})
	}
	return index
}

// Match returns the version that a request made, if its public key ends with these bytes.
func (x *PublicIndex) Match(id RequestID, end []byte) (VersionRef, bool) {
	if i, ok := x.places[id]; ok && bytes.HasSuffix(x.versions[i].public, end) {
		return x.versions[i].ref, true
	}
	return VersionRef{}, false
}
