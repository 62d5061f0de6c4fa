package soft

import (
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
	_, err := d.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	ok(t, err)
	d.cache = &cache{}
	d.log.media = watchedMedia{d.log.media, func() { ok(t, d.Delete(t.Context(), 1)) }} // a read holds no lock
	_, err = d.privateKey("sign", 1)
	ok(t, err)
	if d.cache.get(d.lastID) != nil {
		t.Fatal("the deleted key is in the cache")
	}
}
