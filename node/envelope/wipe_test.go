package envelope

import (
	"bytes"
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
)

// plain is a custodian that does not encrypt, and also the store.
type plain struct {
	mu      sync.Mutex
	wrapped []byte
	given   []byte // the slice that Decrypt returned
	fails   error  // if set, the store's answer
}

func (p *plain) Encrypt(_ context.Context, _ string, plaintext, _ []byte) (api.EncryptResponse, error) {
	return api.EncryptResponse{Version: 1, Ciphertext: slices.Clone(plaintext)}, nil
}

func (p *plain) Decrypt(_ context.Context, _ string, ciphertext, _ []byte) ([]byte, error) {
	p.given = slices.Clone(ciphertext)
	return p.given, nil
}

func (p *plain) Put(_ context.Context, _ [16]byte, wrapped []byte) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.wrapped = wrapped
	return p.fails
}

func (p *plain) Get(context.Context, [16]byte) ([]byte, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.wrapped, p.fails
}

func (p *plain) fail(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.fails = err
}

func TestADataKeyIsWipedOnItsWayOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &plain{}
		s, err := New(Config{Custodian: p, Store: p, Key: "k"})
		if err != nil {
			t.Fatal(err)
		}
		sealing, err := s.acquireSealingKey(t.Context(), 0)
		if err != nil {
			t.Fatal(err)
		}
		s.cache.release(sealing)
		s.cache.evict(sealing)
		virtualtime.Sleep(time.Nanosecond) // for the last look at the store
		if synctest.Wait(); sealing.key.Len() != 0 || sealing.valueAEAD != nil {
			t.Error("a data key left the cache and was not wiped")
		}
		opening, err := s.acquireKeyByID(t.Context(), sealing.id)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(p.given, make([]byte, keySize)) {
			t.Error("the slice that the custodian returned was not wiped")
		}
		if s.Close(); opening.key.Len() != keySize || opening.valueAEAD == nil {
			t.Error("a data key was wiped in use")
		}
		if s.cache.release(opening); opening.key.Len() != 0 || opening.valueAEAD != nil {
			t.Error("a data key was not wiped after its last use")
		}
	})
}

// Close wipes data keys also where the store no longer answers for them.
func TestCloseWipesWhatTheStoreRefuses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &plain{}
		s, err := New(Config{Custodian: p, Store: p, Key: "k"})
		if err != nil {
			t.Fatal(err)
		}
		var all [2]*dataKey
		for i := range all {
			if all[i], err = s.acquireSealingKey(t.Context(), 0); err != nil {
				t.Fatal(err)
			}
			s.cache.releaseAfterSeal(all[i])
			if i == 0 {
				p.fail(errors.New("no connection"))
				s.cache.evict(all[0])
				virtualtime.Sleep(10 * time.Minute)
				if synctest.Wait(); all[0].key.Len() != keySize {
					t.Error("a data key that the store may lack was wiped")
				}
				p.fail(nil)
			}
		}
		p.fail(errors.New("no connection"))
		s.Close()
		for _, d := range all {
			if d.key.Len() != 0 || d.valueAEAD != nil {
				t.Error("a data key was not wiped")
			}
		}
		if len(s.cache.generated) != 0 {
			t.Errorf("%d data keys are kept", len(s.cache.generated))
		}
	})
}

// A stream that its caller gives up without Close does not keep its data key in memory.
func TestAForgottenStreamKeepsNoDataKey(t *testing.T) {
	p := &plain{}
	s, err := New(Config{Custodian: p, Store: p, Key: "k"})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.NewWriter(t.Context(), io.Discard, nil); err != nil {
		t.Fatal(err)
	}
	s.Close()
	for range 1000 {
		runtime.GC()
		s.cache.mu.Lock()
		kept := len(s.cache.generated)
		s.cache.mu.Unlock()
		if kept == 0 {
			return
		}
	}
	t.Error("its data key was not wiped")
}

// The time for which a machine sleeps counts towards the age of a data key, although timers
// and the monotonic clock stop then.
func TestTimeAsleepCountsForADataKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &plain{}
		s, err := New(Config{Custodian: p, Store: p, Key: "k", KeyAge: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		var slept atomic.Int64 // timers read it too
		s.cache.now = func() time.Time { return time.Now().Add(time.Duration(slept.Load())) }
		first, err := s.acquireSealingKey(t.Context(), 0)
		if err != nil {
			t.Fatal(err)
		}
		s.cache.release(first)
		virtualtime.Sleep(10 * time.Minute)
		if first.key.Len() == 0 {
			t.Error("a data key is gone after ten minutes of an hour")
		}
		slept.Store(int64(2 * time.Hour))
		second, err := s.acquireSealingKey(t.Context(), 0)
		if err != nil {
			t.Fatal(err)
		}
		if second == first {
			t.Error("a data key is used after two hours asleep")
		}
		s.cache.release(second)
		slept.Store(int64(4 * time.Hour))
		virtualtime.Sleep(ageCheckInterval)
		if second.key.Len() != 0 {
			t.Error("a data key is still there a minute after two hours asleep")
		}
	})
}
