// Package secret stores key material so that it does not leak through logs, encoders, swap or core
// dumps.
//
// Start with [Bytes], the type that holds DKEKs, shares, seal secrets and PINs. Create one with
// [Take] or [Random], or use [ParseSource] to read one from a file or a prompt. Its content is
// accessible only inside [Bytes.With]:
//
//	pin := secret.Take([]byte("648219")) // wipes its argument
//	defer pin.Wipe()
//	pin.With(func(p []byte) { send(p) })
//
// The package also encrypts data at rest ([Box]) and keeps misplaced secrets out of error messages
// ([RedactPath], [Scrub]).
//
// A Bytes has these properties:
//
//   - On Linux its memory is outside the Go heap, locked against swapping and excluded from core
//     dumps. If mapping or locking fails, it uses unlocked memory.
//   - fmt and log/slog print a placeholder for it. The JSON, gob, XML, CBOR and text encoders fail.
//   - [Bytes.Wipe] overwrites its memory.
//
// These protections do not extend to data that a callback of With copies elsewhere. The caller must
// erase such copies with [Wipe].
package secret

import (
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"runtime"
	"sync"
)

// ErrEncodingRefused is returned by an attempt to marshal a secret.
var ErrEncodingRefused = errors.New("secret: internal error: refused to encode a secret")

// Bytes is a secret byte string of fixed length. The zero value, a nil pointer and a wiped secret
// all behave as an empty secret. Its methods are safe for concurrent use.
type Bytes struct {
	mu          sync.Mutex // protects activeCalls and memory
	idle        sync.Cond  // signalled when activeCalls drops to 0; New sets idle.L to &mu
	activeCalls int        // number of With calls in progress
	memory      *mapping   // nil once Wipe has started
	length      int        // length of the secret; memory.data may be longer

	// alternatives holds other interpretations of the text from which the secret was read. It does
	// not change after construction. See [Alternatives].
	alternatives []*Bytes
}

// A mapping is the memory of one secret. It is a separate object so that a runtime cleanup can free
// it when a Bytes is garbage collected without having been wiped.
type mapping struct {
	data []byte // the result of allocatePages; nil once freed
}

// New returns a secret of n zero bytes.
//
// On Linux each non-empty secret has its own memory pages, which isolates it from other secrets. It
// therefore costs about four system calls, and at least one page (typically 4 KiB) of the
// RLIMIT_MEMLOCK allowance. Thousands of secrets are fine if the limit permits. Beyond the limit, New
// uses unlocked memory.
func New(n int) *Bytes {
	m := &mapping{data: allocatePages(n)}
	b := &Bytes{memory: m, length: n}
	b.idle.L = &b.mu
	runtime.AddCleanup(b, func(m *mapping) { m.free() }, m)
	return b
}

// Take copies data into a new secret and then wipes data.
func Take(data []byte) *Bytes {
	b := New(len(data))
	copy(b.memory.data, data)
	Wipe(data)
	return b
}

// Random returns a secret of n cryptographically random bytes.
func Random(n int) *Bytes {
	b := New(n)
	// rand.Read never returns an error. It crashes the process instead.
	rand.Read(b.memory.data[:n])
	return b
}

// Len returns the length of the secret in bytes. It returns 0 if b is nil or has been wiped.
func (b *Bytes) Len() int {
	if b == nil {
		return 0
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.memory == nil {
		return 0
	}
	return b.length
}

// With calls f with the content of the secret. The slice is the secret's own memory: f may modify
// it, but must not retain it. f runs inside [Do], which in some builds wipes f's temporary storage,
// though not that of goroutines that f starts.
//
// If b is nil or has been wiped, With calls f with an empty slice, also inside Do. Another goroutine
// may wipe b just before the call, so a caller that needs a certain length must check it inside f.
//
// f may call With on this or any other secret. It must not call b.Wipe, which would deadlock.
func (b *Bytes) With(f func(p []byte)) {
	memory := b.acquire()
	if memory == nil {
		Do(func() { f(nil) })
		return
	}
	defer b.release()
	Do(func() { f(memory.data[:b.length:b.length]) })
}

// acquire returns the secret's memory and prevents Wipe from freeing it until release is called. If
// the secret has no memory, acquire returns nil and release must not be called.
//
// It uses a counter instead of holding a read lock while the callback of With runs. With a read
// lock, a nested With would deadlock behind a waiting Wipe.
func (b *Bytes) acquire() *mapping {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.memory != nil {
		b.activeCalls++
	}
	return b.memory
}

// release undoes one acquire. The last release wakes a waiting Wipe.
func (b *Bytes) release() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.activeCalls--
	if b.activeCalls == 0 {
		b.idle.Broadcast()
	}
}

// Clone returns an independent copy of the secret and its [Alternatives]. The copy of a wiped secret
// is empty.
func (b *Bytes) Clone() *Bytes {
	var clone *Bytes
	b.With(func(p []byte) {
		clone = New(len(p))
		copy(clone.memory.data, p)
	})
	for _, alt := range Alternatives(b) {
		if altClone := alt.Clone(); altClone.Len() > 0 {
			clone.alternatives = append(clone.alternatives, altClone)
		}
	}
	return clone
}

// Equal reports whether two secrets have the same content. If their lengths are equal, the
// comparison takes constant time. All empty secrets are equal to each other.
func (b *Bytes) Equal(other *Bytes) bool {
	if b == other {
		return true
	}
	equal := false
	b.With(func(p []byte) {
		other.With(func(q []byte) { equal = subtle.ConstantTimeCompare(p, q) == 1 })
	})
	return equal
}

// Wipe overwrites and frees the secret and its [Alternatives].
//
// Wipe waits for calls of b.With in progress to return. Calls that start during that wait already see
// an empty secret. A second Wipe has no further effect, and may return before the first has finished.
func (b *Bytes) Wipe() {
	if b == nil {
		return
	}
	for _, alt := range b.alternatives {
		alt.Wipe()
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	memory := b.memory
	if memory == nil {
		return
	}
	b.memory = nil
	for b.activeCalls > 0 {
		b.idle.Wait()
	}
	memory.free()
}

// Wipe overwrites b with zeros. It cannot erase copies of b, such as those that append or a
// conversion to string has made.
func Wipe(b []byte) {
	clear(b)
	runtime.KeepAlive(&b) // keeps the compiler from treating clear as a dead store
}
