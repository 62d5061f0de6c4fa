package httpapi

import (
	"encoding/json"
)

// largePage is for lists that earlier releases read as one answer. A client reads 16 MiB.
const largePage = 15 << 20

// pageSize counts the bytes of the entries of a page.
type pageSize int

// takes reports whether there is room for an entry, and counts it. There always is for the first one.
func (s *pageSize) takes(entry any, most pageSize) bool {
	first := *s == 0
	_ = json.NewEncoder(s).Encode(entry) // the answer fails in the same way
	return first || *s <= most
}

func (s *pageSize) Write(content []byte) (int, error) {
	*s += pageSize(len(content))
	return len(content), nil
}
