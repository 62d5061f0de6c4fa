package fsm

import "encoding/binary"

// A page has the sorted keys and values of one node of a tree, in one allocation without pointers. It begins with
// offsets of 4 bytes: of each entry's key and value, and of its own end. A page is never changed.
//
// A slice of a page keeps the whole page in memory, with rows that may have been destroyed since. So
// nothing that outlasts a look-up may refer to one.
type btreePage []byte

const (
	pageOffsetSize = 4
	pageSlotSize   = 2 * pageOffsetSize // the offsets of one entry
)

func (p btreePage) offset(i int) int { return int(binary.LittleEndian.Uint32(p[i*pageOffsetSize:])) }

func (p btreePage) setOffset(i, to int) {
	binary.LittleEndian.PutUint32(p[i*pageOffsetSize:], uint32(to))
}

func (p btreePage) count() int { return p.offset(0) / pageSlotSize }

func (p btreePage) key(i int) []byte { return p[p.offset(2*i):p.offset(2*i+1)] }

func (p btreePage) value(i int) []byte { return p[p.offset(2*i+1):p.offset(2*i+2)] }

// upperBound returns the first position from low on whose key is above this one, or the count.
func (p btreePage) upperBound(low int, key string) int {
	for high := p.count(); low < high; {
		if middle := (low + high) / 2; string(p.key(middle)) <= key {
			low = middle + 1
		} else {
			high = middle
		}
	}
	return low
}

// locate returns the range of the entry with a key. If there is none, the range is empty, and is where it belongs.
func (p btreePage) locate(key string) (from, to int) {
	to = p.upperBound(0, key)
	if to > 0 && string(p.key(to-1)) == key {
		return to - 1, to
	}
	return to, to
}

// splice returns a page in which other entries replace a range.
func (p btreePage) splice(from, to int, with []btreeEntry) btreePage {
	front, back := p[p.offset(0):p.offset(2*from)], p[p.offset(2*to):]
	head := p.offset(0) + (len(with)-(to-from))*pageSlotSize
	size := head + len(front) + len(back)
	for i := range with {
		size += len(with[i].key) + len(with[i].packed)
	}
	next := append(make(btreePage, head, size), front...)
	for i, shift := 0, head-p.offset(0); i < 2*from; i++ {
		next.setOffset(i, p.offset(i)+shift)
	}
	for i := range with {
		next.setOffset(2*(from+i), len(next))
		next = append(next, with[i].key...)
		next.setOffset(2*(from+i)+1, len(next))
		next = append(next, with[i].packed...)
	}
	for i := range 2*(p.count()-to) + 1 {
		next.setOffset(2*(from+len(with))+i, p.offset(2*to+i)+size-len(p))
	}
	return append(next, back...)
}
