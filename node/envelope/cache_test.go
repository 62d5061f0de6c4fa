package envelope_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/envelope"
)

func TestADataKeyHasLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for what, test := range map[string]struct {
			config envelope.Config
			pause  time.Duration
			keys   int // for six values of 100 bytes
		}{
			"none":                  {envelope.Config{}, 0, 1},
			"two values":            {envelope.Config{KeyUses: 2}, 0, 3},
			"one value":             {envelope.Config{KeyUses: 1}, 0, 6},
			"bytes of three values": {envelope.Config{KeyBytes: 300}, 0, 2},
			"a byte less":           {envelope.Config{KeyBytes: 299}, 0, 3},
			"an hour":               {envelope.Config{}, 25 * time.Minute, 2},
			"an age of a minute":    {envelope.Config{KeyAge: time.Minute}, 25 * time.Second, 2},
		} {
			c := newFake("1")
			s := sealer(t, c, newTable(), test.config)
			for range 6 {
				seal(t, s, strings.Repeat("a", 100), "")
				virtualtime.Sleep(test.pause)
			}
			if wrapped, _ := c.calls(); wrapped != test.keys {
				t.Errorf("%s: %d data keys, not %d", what, wrapped, test.keys)
			}
		}
		s := sealer(t, newFake("1"), newTable(), envelope.Config{KeyBytes: 99})
		if _, err := s.Seal(t.Context(), make([]byte, 100), nil); err == nil || errors.Is(err, envelope.ErrOpen) {
			t.Errorf("a value longer than all that a key may seal: %v", err)
		}
	})
}

func TestTheCacheHasLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), newTable()
		var sealed [][]byte
		for i := range 4 {
			sealed = append(sealed, seal(t, sealer(t, c, keys, envelope.Config{}), fmt.Sprint(i), ""))
		}
		// asks opens these values and returns how many data keys the custodian unwrapped for
		// that.
		asks := func(s *envelope.Sealer, values ...int) int {
			_, before := c.calls()
			for _, i := range values {
				opens(t, s, sealed[i], "", fmt.Sprint(i))
			}
			_, after := c.calls()
			return after - before
		}
		s := sealer(t, c, keys, envelope.Config{CacheKeys: 2})
		if n := asks(s, 0, 1, 0, 1, 0, 2, 0, 2); n != 3 {
			t.Errorf("two of three keys by turns: unwrapped %d", n)
		}
		if n := asks(s, 1); n != 1 {
			t.Error("the key that was used least was kept")
		}
		own := seal(t, s, "own", "")
		wrapped, _ := c.calls()
		asks(s, 0, 1, 2, 3)
		if again := seal(t, s, "own", ""); string(again[1:17]) != string(own[1:17]) {
			t.Error("the key for new values was removed to make room for others")
		}
		if now, _ := c.calls(); now != wrapped {
			t.Errorf("%d more data keys", now-wrapped)
		}

		s = sealer(t, c, keys, envelope.Config{KeyAge: time.Minute})
		if n := asks(s, 0, 0); n != 1 {
			t.Errorf("one key twice: unwrapped %d", n)
		}
		virtualtime.Sleep(time.Minute)
		if n := asks(s, 0, 0); n != 1 {
			t.Errorf("after its time: unwrapped %d", n)
		}
		if n := asks(sealer(t, c, keys, envelope.Config{KeyUses: 3}), 0, 0, 0, 0, 0, 0, 0); n != 3 {
			t.Errorf("seven uses, three for each: unwrapped %d", n)
		}
	})
}

func TestManyWaitForOneOperation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), newTable()
		c.waits = func() { time.Sleep(time.Second) }
		s := sealer(t, c, keys, envelope.Config{})
		var sealed [100][]byte
		all := func(do func(i int)) {
			var wait sync.WaitGroup
			for i := range sealed {
				wait.Go(func() { do(i) })
			}
			wait.Wait()
		}
		all(func(i int) { sealed[i] = seal(t, s, "a value", "") })
		s = sealer(t, c, keys, envelope.Config{})
		all(func(i int) { opens(t, s, sealed[i], "", "a value") })
		if wrapped, unwrapped := c.calls(); wrapped != 1 || unwrapped != 1 {
			t.Errorf("%d data keys wrapped and %d unwrapped, not one each", wrapped, unwrapped)
		}
	})
}

// Values with forged IDs cannot push data keys out of the cache.
func TestUnknownIDsDriveNothingOut(t *testing.T) {
	c, keys := newFake("1"), newTable()
	sealed := seal(t, sealer(t, c, keys, envelope.Config{}), "a value", "")
	s := sealer(t, c, keys, envelope.Config{CacheKeys: 1})
	opens(t, s, sealed, "", "a value")
	for i := range 10 {
		forged := slices.Clone(sealed)
		forged[1] ^= byte(i + 1)
		if _, err := s.Open(t.Context(), forged, nil); !errors.Is(err, errNoRow) {
			t.Error(err)
		}
	}
	opens(t, s, sealed, "", "a value")
	if _, unwrapped := c.calls(); unwrapped != 1 {
		t.Errorf("unwrapped %d times", unwrapped)
	}
}

// A caller that gives up ends only its own wait.
func TestOneOfManyGivesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newFake("1"), newTable()
		sealed := seal(t, sealer(t, c, keys, envelope.Config{}), "a value", "")
		c.waits = func() { time.Sleep(time.Second) }
		s := sealer(t, c, keys, envelope.Config{})
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		var wait sync.WaitGroup
		wait.Go(func() {
			if _, err := s.Open(ctx, sealed, nil); !errors.Is(err, context.DeadlineExceeded) {
				t.Error(err)
			}
		})
		synctest.Wait()
		wait.Go(func() { opens(t, s, sealed, "", "a value") })
		wait.Wait()
		if _, unwrapped := c.calls(); unwrapped != 1 {
			t.Errorf("unwrapped %d times", unwrapped)
		}
	})
}

// Data keys leave the cache while other goroutines use them. This is for the race detector,
// and finds reads of memory that was freed.
func TestKeysLeaveWhileTheyAreUsed(t *testing.T) {
	c, keys := newFake("1"), newTable()
	s := sealer(t, c, keys, envelope.Config{CacheKeys: 1, KeyUses: 3})
	var wait sync.WaitGroup
	for range 8 {
		wait.Go(func() {
			for range 50 {
				opens(t, s, seal(t, s, "a value", "users/42"), "users/42", "a value")
				if got, err := readAll(t, s, stream(t, s, "a stream", "")); err != nil || got != "a stream" {
					t.Errorf("%q, %v", got, err)
				}
			}
		})
	}
	wait.Wait()
}
