package fsm

import "encoding/binary"

// A btreePage holds the sorted keys and the values of one [btreeNode] in a single allocation. It
// contains no pointers, so the garbage collector does not have to scan it. A page is immutable once
// it has been built.
//
// A page with n entries begins with a header of 2n+1 offsets, which the data follows:
//
//	offset of key 0, offset of value 0, ..., offset of key n-1, offset of value n-1, size of the page
//	key 0, value 0, ..., key n-1, value n-1
//
// Each offset is a little-endian uint32, relative to the start of the page. Each key or value ends
// where the next offset points.
//
// A slice of a page keeps the whole page in memory, including wrapped keys that may have been
// destroyed since. Such a slice must therefore not be retained after a lookup.
type btreePage []byte

const (
	pageOffsetSize = 4                  // the size of one offset in the header
	pageSlotSize   = 2 * pageOffsetSize // the size of the two offsets of one entry
)

// offset returns offset number i of the header. Entry j has the offsets 2j and 2j+1.
func (p btreePage) offset(i int) int { return int(binary.LittleEndian.Uint32(p[i*pageOffsetSize:])) }

// setOffset sets offset number i of the header, in a page that is still being built.
func (p btreePage) setOffset(i, offset int) {
	binary.LittleEndian.PutUint32(p[i*pageOffsetSize:], uint32(offset))
}

// count returns the number of entries. The first offset equals the size of the header, which is one
// slot for each entry plus the final offset. The division discards the latter.
func (p btreePage) count() int { return p.offset(0) / pageSlotSize }

// key returns the key of entry i, as a slice of the page.
func (p btreePage) key(i int) []byte { return p[p.offset(2*i):p.offset(2*i+1)] }

// value returns the value of entry i, as a slice of the page.
func (p btreePage) value(i int) []byte { return p[p.offset(2*i+1):p.offset(2*i+2)] }

// upperBound returns the index of the first entry at or after low whose key is greater than key. If
// there is none, it returns p.count().
func (p btreePage) upperBound(low int, key string) int {
	high := p.count()
	for low < high {
		middle := (low + high) / 2
		if string(p.key(middle)) <= key {
			low = middle + 1
		} else {
			high = middle
		}
	}
	return low
}

// locate returns the range [from, to) of the entries that have the given key. The range contains
// one entry if the key is present. Otherwise it is empty, and from is where the key belongs.
func (p btreePage) locate(key string) (from, to int) {
	to = p.upperBound(0, key)
	if to > 0 && string(p.key(to-1)) == key {
		return to - 1, to
	}
	return to, to
}

// splice returns a new page in which the entries in the range [from, to) are replaced by the given
// entries. The value of each new entry is its packed field (see [storedRow]), which may be empty.
func (p btreePage) splice(from, to int, entries []btreeEntry) btreePage {
	dataBefore := p[p.offset(0):p.offset(2*from)]
	dataAfter := p[p.offset(2*to):]
	headerSize := p.offset(0) + (len(entries)-(to-from))*pageSlotSize
	size := headerSize + len(dataBefore) + len(dataAfter)
	for i := range entries {
		size += len(entries[i].key) + len(entries[i].packed)
	}

	// The entries before the range move by the change in the size of the header.
	next := append(make(btreePage, headerSize, size), dataBefore...)
	headerGrowth := headerSize - p.offset(0)
	for i := range 2 * from {
		next.setOffset(i, p.offset(i)+headerGrowth)
	}

	for i := range entries {
		next.setOffset(2*(from+i), len(next))
		next = append(next, entries[i].key...)
		next.setOffset(2*(from+i)+1, len(next))
		next = append(next, entries[i].packed...)
	}

	// The entries after the range, and the final offset, move by the change in the size of the page.
	pageGrowth := size - len(p)
	for i := range 2*(p.count()-to) + 1 {
		next.setOffset(2*(from+len(entries))+i, p.offset(2*to+i)+pageGrowth)
	}
	return append(next, dataAfter...)
}
