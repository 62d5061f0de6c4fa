package httpapi

import (
	"encoding/json"
)

// largePageBytes is the page size for lists that should rarely need a second page. It is just below the 16 MiB that a
// client accepts.
const largePageBytes = 15 << 20

// pageSize is an io.Writer that counts the encoded bytes of a page's entries.
type pageSize int

// tryAdd adds the JSON size of entry to s, and reports whether the page is still within limit. The first
// entry is always accepted, so that pagination makes progress.
func (s *pageSize) tryAdd(entry any, limit pageSize) bool {
	first := *s == 0
	_ = json.NewEncoder(s).Encode(entry) // any error recurs when the response is encoded
	return first || *s <= limit
}

func (s *pageSize) Write(content []byte) (int, error) {
	*s += pageSize(len(content))
	return len(content), nil
}
