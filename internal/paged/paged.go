// Package paged provides [Table], a compact map for large numbers of densely packed integer keys, such as the slot
// numbers of a device.
//
// The values of 64 consecutive keys share one heap object, called a page. If the values contain no pointers, the
// garbage collector does not scan the pages. Unlike a built-in map, a table reserves no space for values beyond the
// pages in use, and frees each page that becomes empty.
package paged

// pageSize is the number of values in a page. It equals the number of bits in page.present.
const pageSize = 64

// Table maps integer keys to values. The zero value is an empty table. As with a built-in map, concurrent reads are
// safe, but a write must not overlap with any other access.
type Table[N ~uint32 | ~uint64, V any] struct {
	pages map[N]*page[V]
	count int
}

type page[V any] struct {
	present uint64 // bit i is set if values[i] is in use
	values  [pageSize]V
}

// Len returns the number of keys in the table.
func (t *Table[N, V]) Len() int { return t.count }

// Get returns a pointer to the value for key n, or nil if n is not in the table.
func (t *Table[N, V]) Get(n N) *V {
	if p := t.pages[n/pageSize]; p != nil && p.present&(1<<(n%pageSize)) != 0 {
		return &p.values[n%pageSize]
	}
	return nil
}

// Put adds key n if it is absent, and returns a pointer to its value. The caller must set the value of a new key,
// because it may still hold data from before a Delete.
func (t *Table[N, V]) Put(n N) *V {
	if t.pages == nil {
		t.pages = make(map[N]*page[V])
	}
	p := t.pages[n/pageSize]
	if p == nil {
		p = new(page[V])
		t.pages[n/pageSize] = p
	}
	if bit := uint64(1) << (n % pageSize); p.present&bit == 0 {
		p.present |= bit
		t.count++
	}
	return &p.values[n%pageSize]
}

// Delete removes key n, if present. Pointers to its value remain valid until the key is added again.
func (t *Table[N, V]) Delete(n N) {
	if t.Get(n) == nil {
		return
	}
	t.count--
	p := t.pages[n/pageSize]
	p.present &^= 1 << (n % pageSize)
	if p.present == 0 {
		delete(t.pages, n/pageSize)
	}
}

// All iterates over the keys and pointers to their values, in unspecified order.
func (t *Table[N, V]) All(yield func(N, *V) bool) {
	for pageIndex, p := range t.pages {
		for i := range p.values {
			if p.present&(1<<i) != 0 && !yield(pageIndex*pageSize+N(i), &p.values[i]) {
				return
			}
		}
	}
}
