// Package paged stores very many values under numbers that lie close together, such as the slots of a device.
//
// The values of 64 consecutive numbers share one heap object. If they have no pointers, the garbage collector does
// not read them. Unlike a map of the values, a table has no spare capacity, and shrinks.
package paged

const pageSize = 64

// Table maps numbers to values. The zero Table is empty. Like a map, it may only be read concurrently.
type Table[N ~uint32 | ~uint64, V any] struct {
	pages map[N]*page[V]
	count int
}

type page[V any] struct {
	present uint64 // a bit for each value
	values  [pageSize]V
}

// Len counts the values.
func (t *Table[N, V]) Len() int { return t.count }

// Get returns the value of a number, or nil.
func (t *Table[N, V]) Get(n N) *V {
	if p := t.pages[n/pageSize]; p != nil && p.present&(1<<(n%pageSize)) != 0 {
		return &p.values[n%pageSize]
	}
	return nil
}

// Put adds a number, and returns its value for the caller to set.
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

// Delete removes a number. Pointers to its value stay valid until the number is added again.
func (t *Table[N, V]) Delete(n N) {
	if t.Get(n) == nil {
		return
	}
	t.count--
	p := t.pages[n/pageSize]
	if p.present &^= 1 << (n % pageSize); p.present == 0 {
		delete(t.pages, n/pageSize)
	}
}

// All yields the numbers and their values, in no order.
func (t *Table[N, V]) All(yield func(N, *V) bool) {
	for pageIndex, p := range t.pages {
		for i := range p.values {
			if p.present&(1<<i) != 0 && !yield(pageIndex*pageSize+N(i), &p.values[i]) {
				return
			}
		}
	}
}
