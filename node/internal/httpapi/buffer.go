package httpapi

import (
	"bytes"
	"sync"
)

// maxBufferSize limits the size of the buffers that are retained for reuse. It also limits how much
// memory is allocated in advance on the basis of a request's Content-Length.
const maxBufferSize = 64 << 10

// bufferPool holds buffers for request and response bodies. A body may contain secrets, so buffers must
// be returned with [putBuffer].
var bufferPool = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// getBuffer returns an empty buffer for a body of the given length, which is zero or negative if
// unknown.
func getBuffer(length int64) *bytes.Buffer {
	b := bufferPool.Get().(*bytes.Buffer)
	// ReadFrom requires MinRead spare bytes even for the last read, which only detects EOF.
	b.Grow(int(min(max(length, 0), maxBufferSize)) + bytes.MinRead)
	return b
}

// putBuffer wipes the contents of b, and returns b to the pool unless it has grown too large.
func putBuffer(b *bytes.Buffer) {
	clear(b.Bytes())
	if b.Cap() <= maxBufferSize+bytes.MinRead {
		b.Reset()
		bufferPool.Put(b)
	}
}
