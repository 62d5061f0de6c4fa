package envelope_test

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/envelope"
)

var errNoVersion = errors.New("no such version")

// fake is a custodian with one AES key, "tables", whose versions the test sets.
type fake struct {
	mu         sync.Mutex
	versions   [][]byte // version 1 first; nil for a destroyed version
	encrypts   int
	decrypts   int
	down       error                  // if set, the error of every call
	wrong      bool                   // encrypts other bytes than it was given
	waits      func()                 // if set, called in every call
	dataKeys   [][]byte               // copies of all data keys that were wrapped
	additional map[string]struct{}    // the additional data of all calls
	decrypted  func(plaintext []byte) // if set, called with the slice that Decrypt returns
}

func newFake(keys ...string) *fake {
	c := &fake{additional: map[string]struct{}{}}
	for _, key := range keys {
		c.versions = append(c.versions, bytes.Repeat([]byte(key), 32/len(key)))
	}
	return c
}

func (c *fake) enter(calls *int, additional []byte) error {
	c.mu.Lock()
	*calls++
	waits, down := c.waits, c.down
	c.additional[string(additional)] = struct{}{}
	c.mu.Unlock()
	if waits != nil {
		waits()
	}
	return down
}

func (c *fake) gcm(version int) (cipher.AEAD, error) {
	if version < 1 || version > len(c.versions) || c.versions[version-1] == nil {
		return nil, errNoVersion
	}
	block, err := aes.NewCipher(c.versions[version-1])
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

func (c *fake) Encrypt(_ context.Context, key string, plaintext, additional []byte) (made api.EncryptResponse, err error) {
	if err := c.enter(&c.encrypts, additional); err != nil {
		return made, err
	}
	if key != "tables" {
		return made, fmt.Errorf("no key %s", key)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	gcm, err := c.gcm(len(c.versions))
	if err != nil {
		return made, err
	}
	plaintext = slices.Clone(plaintext)
	c.dataKeys = append(c.dataKeys, plaintext)
	if c.wrong {
		plaintext = bytes.Repeat([]byte{7}, len(plaintext))
	}
	return api.EncryptResponse{Version: uint32(len(c.versions)), Ciphertext: gcm.Seal(nil, nil, plaintext, additional)}, nil
}

func (c *fake) Decrypt(_ context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	if err := c.enter(&c.decrypts, additional); err != nil {
		return nil, err
	}
	number, ok := strings.CutPrefix(key, "tables@")
	version, err := strconv.Atoi(number)
	if !ok || err != nil {
		return nil, fmt.Errorf("no key %s", key)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	gcm, err := c.gcm(version)
	if err != nil {
		return nil, err
	}
	plaintext, err := gcm.Open(nil, nil, ciphertext, additional)
	if err != nil {
		return nil, fmt.Errorf("the device: %w", hsm.ErrDecryption)
	}
	if c.decrypted != nil {
		c.decrypted(plaintext)
	}
	return plaintext, nil
}

// calls returns how many data keys were wrapped and unwrapped.
func (c *fake) calls() (wrapped, unwrapped int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.encrypts, c.decrypts
}

// table is a store.
type table struct {
	mu   sync.Mutex
	rows map[[16]byte][]byte
}

func newTable() *table { return &table{rows: map[[16]byte][]byte{}} }

func (t *table) Put(_ context.Context, id [16]byte, wrapped []byte) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.rows[id] != nil {
		return errors.New("a data key was put twice")
	}
	t.rows[id] = wrapped
	return nil
}

func (t *table) Get(_ context.Context, id [16]byte) ([]byte, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.rows[id] == nil {
		return nil, errNoRow
	}
	return t.rows[id], nil
}

// replace changes a row. A sealer may be reading it in the background.
func (t *table) replace(id [16]byte, wrapped []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.rows[id] = wrapped
}

var errNoRow = errors.New("no such row")

// sealer returns a sealer with a custodian and a store, and the limits of config.
func sealer(t testing.TB, c envelope.Custodian, store envelope.Store, config envelope.Config) *envelope.Sealer {
	t.Helper()
	config.Custodian, config.Store = c, store
	if config.Key == "" {
		config.Key = "tables"
	}
	s, err := envelope.New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

func seal(t testing.TB, s *envelope.Sealer, value, additional string) []byte {
	t.Helper()
	sealed, err := s.Seal(t.Context(), []byte(value), []byte(additional))
	if err != nil {
		t.Fatal(err)
	}
	return sealed
}

func opens(t testing.TB, s *envelope.Sealer, sealed []byte, additional, want string) {
	t.Helper()
	value, err := s.Open(t.Context(), sealed, []byte(additional))
	if err != nil || string(value) != want {
		t.Errorf("opened to %.40q, %v; want %.40q", value, err, want)
	}
}
