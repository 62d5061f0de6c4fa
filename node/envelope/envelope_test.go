package envelope_test

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/envelope"
)

func TestManyValuesForOneOperation(t *testing.T) {
	c, keys := newFake("1"), newTable()
	s := sealer(t, c, keys, envelope.Config{})
	var all [][]byte
	values := []string{"", "a", strings.Repeat("row ", 1000)}
	for range 50 {
		for _, value := range values {
			sealed := seal(t, s, value, "users/42")
			if len(sealed) != len(value)+envelope.Overhead {
				t.Fatalf("%d bytes became %d", len(value), len(sealed))
			}
			all = append(all, sealed)
		}
	}
	other := sealer(t, c, keys, envelope.Config{}) // as in another process, or after a restart
	for i, sealed := range all {
		opens(t, s, sealed, "users/42", values[i%len(values)])
		opens(t, other, sealed, "users/42", values[i%len(values)])
	}
	if wrapped, unwrapped := c.calls(); wrapped != 1 || unwrapped != 1 {
		t.Errorf("%d data keys wrapped and %d unwrapped, not one each", wrapped, unwrapped)
	}
	if bytes.Equal(seal(t, s, "a", ""), seal(t, s, "a", "")) {
		t.Error("sealing a value twice gave the same bytes")
	}
	if !bytes.Equal(seal(t, s, "a", "")[1:17], all[0][1:17]) || bytes.Equal(seal(t, other, "a", "")[1:17], all[0][1:17]) {
		t.Error("a sealer does not seal only under its own data key")
	}
}

// After any change the error is the same.
func TestWhatIsNotAsItWasDoesNotOpen(t *testing.T) {
	c, keys := newFake("1", "2"), newTable()
	s := sealer(t, c, keys, envelope.Config{})
	good := seal(t, s, "a value", "users/42")
	wrapped := keys.rows[[16]byte(good[1:17])]
	refused := func(what string, wrapped, sealed []byte, additional string) {
		t.Helper()
		fresh := sealer(t, c, anyRow{wrapped}, envelope.Config{})
		if value, err := fresh.Open(t.Context(), sealed, []byte(additional)); err != envelope.ErrOpen || value != nil {
			t.Errorf("%s: %q, %v", what, value, err)
		}
	}
	changed := func(b []byte, i int) []byte {
		b = slices.Clone(b)
		b[i] ^= 1
		return b
	}
	for i := range good {
		refused("a changed byte", wrapped, changed(good, i), "users/42")
		refused("a value cut off", wrapped, good[:i], "users/42")
	}
	for i := range wrapped {
		if i < 1 || i > 4 { // bytes 1 to 4 are the version, and other versions do not exist
			refused("a changed data key", changed(wrapped, i), good, "users/42")
		}
		refused("a data key cut off", wrapped[:i], good, "users/42")
	}
	refused("version 1 in place of 2", slices.Concat(wrapped[:4], []byte{1}, wrapped[5:]), good, "users/42")
	refused("version 0", slices.Concat(wrapped[:4], []byte{0}, wrapped[5:]), good, "users/42")
	refused("another place", wrapped, good, "users/43")
	refused("no place", wrapped, good, "")
	refused("a longer value", wrapped, append(slices.Clone(good), 0), "users/42")

	another := sealer(t, c, keys, envelope.Config{})
	theirs := [16]byte(seal(t, another, "a value", "users/42")[1:17])
	refused("another data key in its row", keys.rows[theirs], good, "users/42")
	refused("a value under another ID", wrapped, slices.Concat(good[:1], theirs[:], good[17:]), "users/42")
}

// anyRow is a store that returns the same wrapped data key for every ID.
type anyRow struct{ wrapped []byte }

func (a anyRow) Put(context.Context, [16]byte, []byte) error   { return nil }
func (a anyRow) Get(context.Context, [16]byte) ([]byte, error) { return a.wrapped, nil }

func TestTheKeyOfAnotherClusterDoesNotOpen(t *testing.T) {
	keys := newTable()
	sealed := seal(t, sealer(t, newFake("1"), keys, envelope.Config{}), "a value", "")
	theirs := sealer(t, newFake("2"), keys, envelope.Config{})
	if _, err := theirs.Open(t.Context(), sealed, nil); err != envelope.ErrOpen {
		t.Error(err)
	}
	remote := newFake("1")
	remote.down = &api.Error{Code: api.CodeDecryption, Message: "no", Hint: "the ciphertext was changed", Node: "n1"}
	if _, err := sealer(t, remote, keys, envelope.Config{}).Open(t.Context(), sealed, nil); err != envelope.ErrOpen {
		t.Error(err)
	}
}

// Errors of the custodian and the store are returned as they are, and a later try can
// succeed.
func TestTroubleOfOthersIsTold(t *testing.T) {
	c, keys := newFake("1"), newTable()
	s := sealer(t, c, keys, envelope.Config{})
	sealed := seal(t, s, "a value", "")
	fresh := sealer(t, c, keys, envelope.Config{})
	sealedNode := &api.Error{Code: api.CodeSealed, Message: "sealed"}
	c.down = sealedNode
	if _, err := fresh.Open(t.Context(), sealed, nil); !errors.Is(err, sealedNode) || errors.Is(err, envelope.ErrOpen) {
		t.Error(err)
	}
	if _, err := fresh.Seal(t.Context(), nil, nil); !errors.Is(err, sealedNode) {
		t.Error(err)
	}
	c.down = nil
	opens(t, fresh, sealed, "", "a value")
	opens(t, fresh, seal(t, fresh, "another", ""), "", "another")
	if _, err := sealer(t, c, newTable(), envelope.Config{}).Open(t.Context(), sealed, nil); !errors.Is(err, errNoRow) {
		t.Error(err)
	}
	fresh.Close()
	if _, err := fresh.Open(t.Context(), sealed, nil); err == nil {
		t.Error("a closed sealer opens")
	}
	if _, err := fresh.Seal(t.Context(), nil, nil); err == nil {
		t.Error("a closed sealer seals")
	}
}

func TestNoValueBeforeItsKeyIsStored(t *testing.T) {
	c := newFake("1")
	full := errors.New("disk full")
	s := sealer(t, c, brokenTable{newTable(), full}, envelope.Config{})
	if sealed, err := s.Seal(t.Context(), nil, nil); !errors.Is(err, full) || sealed != nil {
		t.Errorf("%x, %v", sealed, err)
	}
}

// Without the version under which it was wrapped, a data key could never be unwrapped.
func TestNoDataKeyWithoutAVersion(t *testing.T) {
	s := sealer(t, nameless{newFake("1")}, newTable(), envelope.Config{})
	if sealed, err := s.Seal(t.Context(), nil, nil); err == nil {
		t.Errorf("sealed: %x", sealed)
	}
}

type nameless struct{ *fake }

func (n nameless) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	made, err := n.fake.Encrypt(ctx, key, plaintext, additional)
	made.Version = 0
	return made, err
}

type brokenTable struct {
	*table
	err error
}

func (b brokenTable) Put(context.Context, [16]byte, []byte) error { return b.err }

func TestRewrap(t *testing.T) {
	c, keys := newFake("1"), newTable()
	sealed := seal(t, sealer(t, c, keys, envelope.Config{}), "a value", "")
	c.versions = append(c.versions, bytes.Repeat([]byte("2"), 32)) // a rotation
	s := sealer(t, c, keys, envelope.Config{})
	opens(t, s, sealed, "", "a value")
	for id, wrapped := range keys.backup() {
		again, err := s.Rewrap(t.Context(), wrapped)
		if err != nil {
			t.Fatal(err)
		}
		before, _ := envelope.KeyVersion(wrapped)
		after, err := envelope.KeyVersion(again)
		if before != 1 || after != 2 || err != nil {
			t.Errorf("from version %d to %d, %v", before, after, err)
		}
		keys.replace(id, again)
	}
	c.versions[0] = nil // destroyed
	opens(t, sealer(t, c, keys, envelope.Config{}), sealed, "", "a value")
	if _, err := s.Rewrap(t.Context(), []byte("no data key")); err != envelope.ErrOpen {
		t.Error(err)
	}

	// Rewrap refuses the result where a faulty device encrypts other bytes.
	c.wrong = true
	for _, wrapped := range keys.backup() {
		if again, err := s.Rewrap(t.Context(), wrapped); err == nil || again != nil {
			t.Errorf("rewrapped to another data key: %x", again)
		}
	}
}

func TestConfigIsChecked(t *testing.T) {
	good := envelope.Config{Custodian: newFake("1"), Store: newTable(), Key: "tables"}
	for what, spoil := range map[string]func(*envelope.Config){
		"no custodian":    func(c *envelope.Config) { c.Custodian = nil },
		"no store":        func(c *envelope.Config) { c.Store = nil },
		"no key":          func(c *envelope.Config) { c.Key = "" },
		"a key's version": func(c *envelope.Config) { c.Key = "tables@1" },
		"a negative size": func(c *envelope.Config) { c.CacheKeys = -1 },
		"a negative age":  func(c *envelope.Config) { c.KeyAge = -time.Second },
		"too many uses":   func(c *envelope.Config) { c.KeyUses = envelope.MaxUses + 1 },
		"too many bytes":  func(c *envelope.Config) { c.KeyBytes = envelope.MaxBytes + 1 },
	} {
		config := good
		spoil(&config)
		if _, err := envelope.New(config); err == nil {
			t.Errorf("%s: accepted", what)
		}
	}
}
