// Package envelope encrypts many values with one operation of a custodian's device. It seals each value in
// this process under a data key, and only the data key under a key of the cluster. It is for databases and
// other programs that store many values. Its API is stable.
//
// Start with [New] and a [Store] for the wrapped data keys, then [Sealer.Seal] and
// [Sealer.Open]. For values that do not fit into memory use [Sealer.NewWriter] and
// [Sealer.NewReader], or [Sealer.NewReaderAt] to read a part of them.
//
//	s, err := envelope.New(envelope.Config{Custodian: n, Key: "tables", Store: store})
//	sealed, err := s.Seal(ctx, row, []byte("users/42"))
//	row, err := s.Open(ctx, sealed, []byte("users/42"))
//
// After a rotation of the custodian's key, [Sealer.Rewrap] wraps the data keys again. The
// values do not change.
//
// A backup of the store lacks the data keys that were made after it. If the store is restored
// while a sealer runs, or if a dump is read into it, the sealer puts its data keys back. It checks
// for them when the last check is more than a second old and a value is sealed, and again half a
// second after a value was sealed. So a value can be lost only if it was sealed in the first
// second after the restore, and the process ended before the next check that succeeded. No check
// succeeds while the custodian has no version of its key that may wrap the data key, as after the
// restore of a backup that is older than the key.
// [Sealer.Restored] leaves no such time. Only sealers that still run can do this. So if values are
// kept elsewhere than the data keys, restore no backup of the data keys that is older than the
// values.
//
// Guaranteed: a value that opens was sealed under that data key with that additional data,
// and is whole and in order. A data key seals at most [MaxUses] values and [MaxBytes] bytes.
//
// Not guaranteed:
//   - that a value is the newest one of its place
//   - that nobody else sealed it, where the custodian's key is an RSA key: the public half is
//     enough to seal
//   - that the length of a value is hidden
//   - that a data key which left the cache is gone from memory. Its own bytes are locked in
//     memory, and wiped. The round keys that crypto/aes makes from it stay on the heap until
//     the garbage collector reuses that memory, or wipes it in a program that was built with
//     GOEXPERIMENT=runtimesecret.
package envelope

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// MaxUses is the most values that one data key seals: the limit of NIST SP 800-38D,
	// section 8.3, for AES-GCM with random nonces.
	MaxUses = 1 << 32
	// MaxBytes is the most bytes of values that one data key seals, and so the longest value:
	// 64 GiB less 32, which section 5.2.1.1 allows for a single message.
	MaxBytes = 1<<36 - 32
	// Overhead is by how many bytes a sealed value is longer than the value.
	Overhead = headerSize + 12 + 16
)

// ErrOpen means that sealed data does not open. It was changed or cut off, or belongs to
// another key, another cluster or other additional data. The error does not say which.
var ErrOpen = errors.New("envelope: does not open: it was changed, or belongs to another key or place")

// ErrNoDataKey is what [Store].Get returns where it has no such data key.
var ErrNoDataKey = errors.New("envelope: the store has no such data key")

var errClosed = errors.New("envelope: closed")

// Custodian encrypts with keys that it keeps: a *node.Node or a *client.Client. It must not
// keep the slices that it gets.
type Custodian interface {
	// Encrypt encrypts under the newest version of a key, and returns the number of that
	// version.
	Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error)
	// Decrypt takes NAME@VERSION as the key. For a ciphertext that does not decrypt, its
	// error is hsm.ErrDecryption or an api.Error with api.CodeDecryption.
	Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error)
}

// Store keeps wrapped data keys: a table with two columns. They are not secret, but if one is
// lost, every value that was sealed under it is lost. sealed[1:17] of a value is the ID of
// its data key. The methods are called concurrently, and also after Seal has returned.
//
// After a restore of the table call [Sealer.Restored]. Without the call, values that were sealed
// in the first second can be lost: see the package comment. A sealer also puts back the row of a
// data key that somebody deletes. To delete one for good, first close the sealer that made it, or
// wait until the data key is older than KeyAge.
type Store interface {
	// Put adds a wrapped data key, or replaces the one with this ID, and returns when it is
	// durable. It must not use a transaction of the caller of Seal: if that is rolled back,
	// values of other callers are lost.
	Put(ctx context.Context, id [16]byte, wrapped []byte) error
	// Get returns the wrapped data key, or what Rewrap made of it, and ErrNoDataKey where
	// there is none. The sealer takes any other error for a failure, but also puts the data
	// key back then, to be sure.
	Get(ctx context.Context, id [16]byte) ([]byte, error)
}

// Config says where keys are, and how long a data key stays in memory. It is wiped when one
// of the limits is reached. The next value is then sealed under a new data key, and to open
// an old value its data key is unwrapped again.
type Config struct {
	Custodian Custodian
	// Key is the name of an AES or RSA key, without a version.
	Key   string
	Store Store

	// CacheKeys is how many data keys are unwrapped at the same time, each in 4 KiB of locked
	// memory; 0 is 1,000. The data key for new values is not removed to make room for others.
	CacheKeys int
	// KeyAge is how long a data key stays unwrapped; 0 is an hour. After an operator disables
	// the custodian's key, or takes away the right to it, sealers may go on for that time. A
	// data key stays in memory for longer, and seals nothing more, until the store has it and
	// the streams under it have ended.
	KeyAge time.Duration
	// KeyUses is how many values are sealed and opened with one data key; 0 is MaxUses.
	KeyUses uint64
	// KeyBytes is how many bytes of values are sealed under one data key; 0 is MaxBytes.
	KeyBytes uint64
}

func (c *Config) validate() error {
	if c.Custodian == nil || c.Store == nil {
		return errors.New("envelope: want a custodian and a store")
	}
	// With a version in the name, data keys could be wrapped but not unwrapped.
	if c.Key == "" || strings.Contains(c.Key, "@") {
		return fmt.Errorf("envelope: key %.140q: want a name without a version", c.Key)
	}
	if c.CacheKeys < 0 || c.KeyAge < 0 || c.KeyUses > MaxUses || c.KeyBytes > MaxBytes {
		return fmt.Errorf("envelope: want no limit below 0, and at most %d uses and %d bytes", uint64(MaxUses), uint64(MaxBytes))
	}
	return nil
}

// Sealer seals and opens values. It is safe for concurrent use. Several sealers, in one
// process or in many, may share a store, because each seals only under data keys that it made
// itself.
type Sealer struct {
	custodian Custodian
	key       string
	store     Store
	cache     *cache
}

// New makes a sealer. It calls the custodian only when the first value is sealed or opened.
func New(config Config) (*Sealer, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	s := &Sealer{custodian: config.Custodian, key: config.Key, store: config.Store, cache: newCache(config)}
	s.cache.checkRow = s.checkRow
	return s, nil
}

// Seal encrypts a value, which becomes longer by [Overhead]. additional says where the value
// belongs, such as its table and row, in bytes that no other place has. It is not stored, and
// Open needs the same bytes.
func (s *Sealer) Seal(ctx context.Context, value, additional []byte) ([]byte, error) {
	d, err := s.acquireSealingKey(ctx, uint64(len(value)))
	if err != nil {
		return nil, err
	}
	defer s.cache.releaseAfterSeal(d)
	sealed := make([]byte, 0, Overhead+len(value))
	return d.valueAEAD.Seal(appendHeader(sealed, formatValue, d.id), nil, value, additional), nil
}

// Open returns the value that Seal was given, or [ErrOpen]. Other errors come from the store
// or the custodian, for example where the version of the custodian's key was destroyed.
func (s *Sealer) Open(ctx context.Context, sealed, additional []byte) ([]byte, error) {
	id, rest, err := cutHeader(sealed, formatValue)
	if err != nil {
		return nil, err
	}
	d, err := s.acquireKeyByID(ctx, id)
	if err != nil {
		return nil, err
	}
	defer s.cache.release(d)
	value, err := d.valueAEAD.Open(nil, nil, rest, additional)
	if err != nil {
		return nil, ErrOpen
	}
	return value, nil
}
