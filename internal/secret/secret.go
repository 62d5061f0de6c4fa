// Package secret holds key material outside the Go heap and refuses to show it.
//
// [Bytes] is the type for every DKEK, share, seal secret or PIN. Its memory is mapped
// outside the heap, locked and kept out of core dumps where the system allows, and
// wiped by Wipe. No encoder or formatter can read it. Start with [Take], [Random] or
// [ParseSource]; look at the bytes only inside [Bytes.With].
//
// Guaranteed: fmt, log/slog, encoding/json, encoding/gob, encoding/xml, CBOR and text
// encoders print a placeholder or fail. Not guaranteed: the caller has to wipe what a
// callback of With copies elsewhere ([Wipe]), and memory that could not be locked may
// reach swap ([HasUnlockedMemory] says whether there is any).
//
//	pin := secret.Take([]byte("648219")) // the argument is wiped
//	defer pin.Wipe()
//	pin.With(func(p []byte) { send(p) })
package secret

import (
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"runtime"
	"sync"
)

// ErrEncodingRefused is returned by every encoder that is asked to encode a secret.
var ErrEncodingRefused = errors.New("secret: refused to encode a secret")

// Bytes is a secret of fixed length. The zero value and nil are empty secrets.
// Its methods may be called concurrently.
type Bytes struct {
	mu           sync.Mutex
	idle         sync.Cond // signalled when users falls to 0; its L is set by New
	activeCalls  int       // running With calls
	memory       *mapping  // nil once Wipe has begun
	length       int
	alternatives []*Bytes // see [Alternatives]
}

// mapping is the memory of one secret. It is separate from Bytes, so that a cleanup
// can free it when a secret is dropped without Wipe.
type mapping struct {
	data []byte // whole pages
}

// New returns a secret of n zero bytes. Each secret has pages of its own, so that
// code which keeps a slice too long cannot reach another secret. This costs about
// four system calls and 4 KiB of lockable memory each. Thousands are fine where
// RLIMIT_MEMLOCK allows 4 KiB for each; above that, [HasUnlockedMemory] says so.
func New(n int) *Bytes {
	m := &mapping{data: allocatePages(n)}
	b := &Bytes{memory: m, length: n}
	b.idle.L = &b.mu
	runtime.AddCleanup(b, func(m *mapping) { m.free() }, m)
	return b
}

// Take moves b into a new secret, and wipes b.
func Take(b []byte) *Bytes {
	s := New(len(b))
	copy(s.memory.data, b)
	Wipe(b)
	return s
}

// Random returns a secret of n bytes from the system's generator.
func Random(n int) *Bytes {
	s := New(n)
	// crypto/rand.Read never fails; it ends the process instead.
	rand.Read(s.memory.data[:n])
	return s
}

// Len returns the length in bytes; 0 for nil and after Wipe.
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

// With calls f with the secret's own memory, which f may change in place and must not
// keep. After Wipe, f gets an empty slice: a caller that needs a certain length must
// check it in f, not before. f runs inside [Do], which does not wipe what goroutines
// started by f leave behind. f may use this and other secrets. It must not wipe this
// one, since Wipe would wait for f.
func (b *Bytes) With(f func(p []byte)) {
	memory := b.acquire()
	if memory == nil {
		f(nil)
		return
	}
	defer b.release()
	Do(func() { f(memory.data[:b.length:b.length]) })
}

// acquire registers a user of the secret, or returns nil for an empty secret. No lock is
// held while f runs: otherwise a With inside a With could wait for ever behind a Wipe.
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

func (b *Bytes) release() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.activeCalls--; b.activeCalls == 0 {
		b.idle.Broadcast()
	}
}

// Clone returns an independent copy. The copy of a wiped secret is empty.
func (b *Bytes) Clone() *Bytes {
	var c *Bytes
	b.With(func(p []byte) {
		c = New(len(p))
		copy(c.memory.data, p)
	})
	for _, other := range Alternatives(b) {
		if same := other.Clone(); same.Len() > 0 {
			c.alternatives = append(c.alternatives, same)
		}
	}
	return c
}

// Equal compares in constant time for equal lengths. Empty secrets are equal.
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

// Wipe overwrites and frees the secret. As soon as it has begun, new With calls get
// an empty secret; it waits for those that are running. A second call does nothing,
// and may return before the first.
func (b *Bytes) Wipe() {
	if b == nil {
		return
	}
	for _, other := range b.alternatives {
		other.Wipe()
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

// Wipe overwrites a buffer that held a secret. It does not reach copies that append
// or a string conversion made elsewhere.
func Wipe(b []byte) {
	clear(b)
	runtime.KeepAlive(&b)
}
