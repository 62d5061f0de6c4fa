package httpapi

import (
	"bytes"
	"sync"
)

// maxBufferSize is the size of the largest buffer that is kept for later bodies, and of the largest
// that is allocated because a caller says that it will send so much.
const maxBufferSize = 64 << 10

// bufferPool have the bodies of requests and answers, which may be secret. So they are erased before
// they are used again.
var bufferPool = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// getBuffer returns an empty buffer for a body of this length. The length may be unknown.
func getBuffer(length int64) *bytes.Buffer {
	b := bufferPool.Get().(*bytes.Buffer)
	b.Grow(int(min(max(length, 0), maxBufferSize)) + bytes.MinRead) // ReadFrom wants room for MinRead also at the end
	return b
}

func putBuffer(b *bytes.Buffer) {
	clear(b.Bytes())
	if b.Cap() <= maxBufferSize+bytes.MinRead {
		b.Reset()
		bufferPool.Put(b)
	}
}
