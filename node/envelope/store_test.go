package envelope_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/envelope"
)

// faulty is a store whose methods can be made to fail. It counts the calls.
type faulty struct {
	*table
	upsert     bool // takes a row that it has
	mu         sync.Mutex
	get, put   error
	gets, puts int
}

// fail sets the errors of Get and Put.
func (f *faulty) fail(get, put error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.get, f.put = get, put
}

// calls returns how often Get and Put were called.
func (f *faulty) calls() (gets, puts int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.gets, f.puts
}

func (f *faulty) Get(ctx context.Context, id [16]byte) ([]byte, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.gets++; f.get != nil {
		return nil, f.get
	}
	return f.table.Get(ctx, id)
}

func (f *faulty) Put(ctx context.Context, id [16]byte, wrapped []byte) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.puts++; f.put != nil {
		return f.put
	}
	if f.upsert {
		f.table.mu.Lock()
		delete(f.rows, id)
		f.table.mu.Unlock()
	}
	return f.table.Put(ctx, id, wrapped)
}

var errNoConnection = errors.New("no connection")

// The store is looked at twice a second while values are sealed, and not without need.
func TestLooksAreFew(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), &faulty{table: newTable()}
		s := sealer(t, c, keys, envelope.Config{})
		looks := func(do func()) int {
			before, _ := keys.calls()
			do()
			synctest.Wait()
			after, _ := keys.calls()
			return after - before
		}
		if n := looks(func() {
			for range 10_000 {
				seal(t, s, "a value", "")
				time.Sleep(time.Millisecond)
			}
		}); n < 15 || n > 25 {
			t.Errorf("%d in ten seconds", n)
		}
		virtualtime.Sleep(time.Second)
		if n := looks(func() { time.Sleep(30 * time.Minute) }); n != 0 {
			t.Errorf("%d without a value", n)
		}
		wrapped, unwrapped := c.calls()
		if _, stored := keys.calls(); wrapped != 1 || unwrapped != 0 || stored != 1 {
			t.Errorf("%d data keys wrapped, %d unwrapped, %d stored", wrapped, unwrapped, stored)
		}
	})
}

// A program that only seals may have a store that it cannot read.
func TestAStoreThatCannotBeRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), &faulty{table: newTable(), get: errors.ErrUnsupported}
		s := sealer(t, c, keys, envelope.Config{})
		for range 30 {
			seal(t, s, "a value", "")
			virtualtime.Sleep(time.Second)
		}
		wrapped, _ := c.calls()
		if _, stored := keys.calls(); wrapped != 1 || stored != 1 {
			t.Errorf("%d data keys wrapped, %d stored", wrapped, stored)
		}
		keys.restore(nil)
		if err := s.Restored(t.Context()); err != nil {
			t.Error(err)
		}
		last := seal(t, s, "a value", "")
		keys.fail(nil, nil)
		opens(t, sealer(t, c, keys, envelope.Config{}), last, "", "a value")
	})
}

// A store that says which row is missing is believed, even if it could not be read before.
func TestAStoreSaysThatARowIsMissing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), &faulty{table: newTable()}
		keys.fail(errNoConnection, nil)
		s := sealer(t, c, keys, envelope.Config{})
		sealed := seal(t, s, "a value", "")
		keys.restore(nil)
		keys.fail(fmt.Errorf("table keys: %w", envelope.ErrNoDataKey), nil)
		virtualtime.Sleep(time.Second)
		keys.fail(nil, nil)
		opens(t, sealer(t, c, keys, envelope.Config{}), sealed, "", "a value")
	})
}

// While a store cannot be read, sealing goes on as long as a data key can be stored. What is
// sealed meanwhile can be read afterwards, even if the row was gone.
func TestTheStoreFailsWhileValuesAreSealed(t *testing.T) {
	for what, test := range map[string]struct {
		upsert, lost bool
		put          error
		keys         int // data keys made
	}{
		"can be written":                      {upsert: true, keys: 1},
		"can be written, and lost its rows":   {upsert: true, lost: true, keys: 1},
		"takes only new rows":                 {keys: 2},
		"takes only new rows, and lost them":  {lost: true, keys: 2},
		"cannot be written":                   {upsert: true, put: errNoConnection, keys: 2},
		"cannot be written and lost its rows": {upsert: true, lost: true, put: errNoConnection, keys: 2},
	} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, keys := newFake("1"), &faulty{table: newTable(), upsert: test.upsert}
				s := sealer(t, c, keys, envelope.Config{})
				seal(t, s, "before", "")
				if test.lost {
					keys.restore(nil)
				}
				keys.fail(errNoConnection, test.put)
				var all [][]byte
				for range 50 {
					sealed, err := s.Seal(t.Context(), []byte("a value"), nil)
					if err == nil {
						all = append(all, sealed)
					} else if test.put == nil || !errors.Is(err, errNoConnection) {
						t.Error(err)
					}
					virtualtime.Sleep(100 * time.Millisecond)
				}
				if most := 12; test.put != nil && len(all) > most {
					t.Errorf("%d values in five seconds without a store, not up to %d", len(all), most)
				}
				keys.fail(nil, nil)
				all = append(all, seal(t, s, "a value", ""))
				virtualtime.Sleep(time.Minute)
				made := map[string]bool{}
				elsewhere := sealer(t, c, keys, envelope.Config{})
				for _, sealed := range all {
					made[string(sealed[1:17])] = true
					opens(t, elsewhere, sealed, "", "a value")
				}
				if len(made) != test.keys {
					t.Errorf("%d data keys, not %d", len(made), test.keys)
				}
			})
		})
	}
}

// A stream that outlives its sealer ends without the store, which may be closed by then.
func TestAClosedSealerLeavesTheStoreAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), &faulty{table: newTable()}
		s := sealer(t, c, keys, envelope.Config{})
		w, err := s.NewWriter(t.Context(), io.Discard, nil)
		if err != nil {
			t.Fatal(err)
		}
		seal(t, s, "a value", "")
		s.Close()
		before, _ := keys.calls()
		virtualtime.Sleep(time.Hour)
		if err := w.Close(); err != nil {
			t.Error(err)
		}
		virtualtime.Sleep(time.Hour)
		if after, _ := keys.calls(); after != before {
			t.Errorf("it was asked %d times", after-before)
		}
	})
}

// A stream whose end waits for the store can be closed again.
func TestAStreamEndsWhenTheStoreIsBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), &faulty{table: newTable()}
		s := sealer(t, c, keys, envelope.Config{})
		var out bytes.Buffer
		w, err := s.NewWriter(t.Context(), &out, nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := io.WriteString(w, "a value"); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(time.Minute)
		keys.fail(errNoConnection, errNoConnection)
		if err := w.Close(); !errors.Is(err, errNoConnection) {
			t.Error(err)
		}
		keys.fail(nil, nil)
		if err := w.Close(); err != nil {
			t.Error(err)
		}
		if got, err := readAll(t, s, out.Bytes()); err != nil || got != "a value" {
			t.Errorf("%q, %v", got, err)
		}
	})
}
