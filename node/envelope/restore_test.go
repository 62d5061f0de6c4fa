package envelope_test

import (
	"bytes"
	"errors"
	"io"
	"maps"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/envelope"
)

// backup returns the rows as they are now, and restore puts them back.
func (t *table) backup() map[[16]byte][]byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	return maps.Clone(t.rows)
}

func (t *table) restore(backup map[[16]byte][]byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.rows)
	maps.Copy(t.rows, backup)
}

// A store is restored from a backup, or a dump is read into it, and the row of the data key in
// use is gone. What is sealed from then on can be read elsewhere.
func TestTheStoreIsRestored(t *testing.T) {
	for what, run := range map[string]func(t *testing.T, s *envelope.Sealer, restore func()) [][]byte{
		"busy": func(t *testing.T, s *envelope.Sealer, restore func()) (sealed [][]byte) {
			for i := range 30 {
				if i == 10 {
					restore()
				}
				sealed = append(sealed, seal(t, s, "a value", ""))
				virtualtime.Sleep(100 * time.Millisecond)
			}
			virtualtime.Sleep(time.Second)
			return sealed[10:]
		},
		"idle since": func(t *testing.T, s *envelope.Sealer, restore func()) [][]byte {
			restore()
			last := seal(t, s, "a value", "")
			virtualtime.Sleep(time.Second)
			return [][]byte{last}
		},
		"idle before": func(t *testing.T, s *envelope.Sealer, restore func()) [][]byte {
			virtualtime.Sleep(10 * time.Second)
			restore()
			return [][]byte{seal(t, s, "a value", "")} // at once
		},
		"closed": func(t *testing.T, s *envelope.Sealer, restore func()) [][]byte {
			restore()
			last := seal(t, s, "a value", "")
			s.Close()
			return [][]byte{last}
		},
		"its time is over": func(t *testing.T, s *envelope.Sealer, restore func()) [][]byte {
			elsewhere := seal(t, s, "a value", "") // is not in the store, and so not put back
			virtualtime.Sleep(10 * time.Second)
			restore()
			virtualtime.Sleep(time.Hour)
			return [][]byte{elsewhere}
		},
	} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, keys := newFake("1"), newTable()
				backup := keys.backup()
				s := sealer(t, c, keys, envelope.Config{})
				seal(t, s, "before", "")
				sealed := run(t, s, func() { keys.restore(backup) })
				elsewhere := sealer(t, c, keys, envelope.Config{})
				for _, value := range sealed {
					opens(t, elsewhere, value, "", "a value")
				}
			})
		})
	}
}

// A stream is sealed when it is closed, which may be long after it was begun.
func TestTheStoreIsRestoredUnderAStream(t *testing.T) {
	for _, long := range []time.Duration{0, 10 * time.Second, 3 * time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			c, keys := newFake("1"), newTable()
			backup := keys.backup()
			s := sealer(t, c, keys, envelope.Config{})
			var out bytes.Buffer
			w, err := s.NewWriter(t.Context(), &out, nil)
			if err != nil {
				t.Fatal(err)
			}
			virtualtime.Sleep(long)
			keys.restore(backup)
			if _, err := io.WriteString(w, "a value"); err != nil {
				t.Fatal(err)
			}
			if err := w.Close(); err != nil {
				t.Fatal(err)
			}
			if long == 0 {
				virtualtime.Sleep(time.Second)
			}
			if got, err := readAll(t, sealer(t, c, keys, envelope.Config{}), out.Bytes()); err != nil || got != "a value" {
				t.Errorf("after %v: %q, %v", long, got, err)
			}
		})
	}
}

// After Restored every value can be read elsewhere at once.
func TestRestoredLeavesNoTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), &faulty{table: newTable(), upsert: true}
		s := sealer(t, c, keys, envelope.Config{})
		if err := s.Restored(t.Context()); err != nil {
			t.Errorf("with nothing sealed: %v", err)
		}
		meanwhile := seal(t, s, "a value", "")
		keys.restore(nil)
		keys.fail(nil, errNoConnection)
		if err := s.Restored(t.Context()); !errors.Is(err, errNoConnection) {
			t.Error(err)
		}
		if sealed, err := s.Seal(t.Context(), nil, nil); !errors.Is(err, errNoConnection) {
			t.Errorf("sealed under a data key that may be lost: %x, %v", sealed, err)
		}
		keys.fail(nil, nil)
		if err := s.Restored(t.Context()); err != nil {
			t.Error(err)
		}
		for _, sealed := range [][]byte{meanwhile, seal(t, s, "a value", "")} {
			opens(t, sealer(t, c, keys, envelope.Config{}), sealed, "", "a value")
		}
	})
}

// A backup has data keys under old versions of the custodian's key, which may be destroyed.
func TestARowFromBeforeARotationIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), &faulty{table: newTable(), upsert: true}
		s := sealer(t, c, keys, envelope.Config{})
		sealed := seal(t, s, "a value", "")
		backup := keys.backup()
		c.versions = append(c.versions, bytes.Repeat([]byte("2"), 32))
		for id, wrapped := range backup {
			again, err := s.Rewrap(t.Context(), wrapped)
			if err != nil {
				t.Fatal(err)
			}
			keys.restore(map[[16]byte][]byte{id: again})
		}
		virtualtime.Sleep(time.Minute)
		seal(t, s, "a value", "")
		c.versions[0] = nil
		keys.restore(backup)
		virtualtime.Sleep(time.Second)
		opens(t, sealer(t, c, keys, envelope.Config{}), sealed, "", "a value")
	})
}

// The store is restored at any moment, and sealers are killed, closed and told of it. The only
// values that are lost are those that the package comment names.
func TestWhatARestoreCanCost(t *testing.T) {
	type value struct {
		sealed   []byte
		at       time.Time
		killed   time.Time // when its sealer was
		restored time.Time // when the store was, before
		told     bool      // Restored was called since
	}
	lost := 0
	for seed := range uint64(100) {
		synctest.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			config := envelope.Config{KeyUses: 1 + random.Uint64N(20), KeyAge: time.Duration(1+random.Uint64N(5)) * time.Second}
			c, rows := newFake("1"), newTable()
			backup := rows.backup()
			keys := &faulty{table: rows}
			s := sealer(t, c, keys, config)
			var all, own []*value // since the restore; of this sealer
			var restored time.Time
			told := false
			for range 200 {
				switch random.IntN(40) {
				case 0:
					backup = rows.backup()
				case 1, 2:
					rows.restore(backup)
					all, own, restored, told = nil, nil, time.Now(), false
				case 3:
					if told = true; s.Restored(t.Context()) != nil {
						t.Error("the store refuses a data key")
					}
				case 4, 5:
					if random.IntN(2) == 0 {
						keys.fail(errNoConnection, errNoConnection)
						for _, v := range own {
							v.killed = time.Now()
						}
					}
					s.Close()
					keys, own = &faulty{table: rows}, nil
					s = sealer(t, c, keys, config)
				default:
					v := &value{at: time.Now(), restored: restored, told: told, sealed: seal(t, s, "a value", "")}
					all, own = append(all, v), append(own, v)
				}
				virtualtime.Sleep(time.Duration(random.IntN(200)) * time.Millisecond)
			}
			s.Close()
			s = sealer(t, c, rows, envelope.Config{})
			for _, v := range all {
				if _, err := s.Open(t.Context(), v.sealed, nil); err == nil {
					continue
				}
				lost++
				if v.killed.IsZero() || v.told || v.at.Sub(v.restored) > time.Second || v.killed.Sub(v.at) > time.Second/2 {
					t.Errorf("seed %d: a value is lost that was sealed %v after the restore, %v before its sealer was killed; told: %v",
						seed, v.at.Sub(v.restored), v.killed.Sub(v.at), v.told)
				}
			}
		})
	}
	if lost == 0 {
		t.Error("this test does not reach the moment in which a value can be lost")
	}
}
