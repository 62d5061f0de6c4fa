package httpapi

import (
	"encoding/json"
)

// largePageBytes is for lists that earlier releases read as one answer. A client reads 16 MiB.
const largePageBytes = 15 << 20

// pageSize counts the bytes of the entries of a page.
type pageSize int

// tryAdd reports whether there is room for an entry, and counts it. There always is for the first one.
func (s *pageSize) tryAdd(entry any, limit pageSize) bool {
	first := *s == 0
	_ = json.NewEncoder(s).Encode(entry) // the answer fails in the same way
	return first || *s <= limit
}

func (s *pageSize) Write(content []byte) (int, error) {
	*s += pageSize(len(content))
	return len(content), nil
}
