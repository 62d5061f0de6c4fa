package soft

import (
	"runtime"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

// watchedMedia calls reading before each read.
type watchedMedia struct {
	media
	reading func()
}

func (w watchedMedia) ReadAt(p []byte, offset int64) (int, error) {
	w.reading()
	return w.media.ReadAt(p, offset)
}

func TestKeyThatIsDeletedDuringItsUseIsNotCached(t *testing.T) {
	d := NewMemory(Options{})
	defer d.Close()
	prepare(t, d)
	deleted := make(chan error)
	d.log.media = watchedMedia{d.log.media, func() {
		go func() { deleted <- d.Delete(t.Context(), 1) }()
		for d.mu.TryRLock() { // until Delete waits for the lock
			d.mu.RUnlock()
			runtime.Gosched()
		}
	}}
	for range 100 { // the deletion does not always end first
		_, err := d.Generate(t.Context(), 1, hsm.ECDSAP521, hsm.Attributes{})
		ok(t, err)
		d.cache = &cache{}
		_, err = d.privateKey("sign", 1)
		ok(t, err)
		ok(t, <-deleted)
		if d.cache.get(d.lastID) != nil {
			t.Fatal("the deleted key is in the cache")
		}
	}
}
