// Package envelope implements envelope encryption, so that one operation of a custodian's device protects
// many values. Each value is sealed (encrypted and authenticated) in this process under a data key, and
// only the data key is wrapped (encrypted) under a key of the cluster. It is for databases and other
// programs that store many values. Its API is stable.
//
// Start with [New], which requires a [Store] for the wrapped data keys, and then call [Sealer.Seal] and
// [Sealer.Open]. For values that do not fit in memory, use [Sealer.NewWriter] and [Sealer.NewReader], or
// [Sealer.NewReaderAt] for random access.
//
//	s, err := envelope.New(envelope.Config{Custodian: n, Key: "tables", Store: store})
//	sealed, err := s.Seal(ctx, row, []byte("users/42"))
//	row, err := s.Open(ctx, sealed, []byte("users/42"))
//
// After the custodian's key has been rotated, use [Sealer.Rewrap] to wrap each data key under the new
// version. The sealed values do not change.
//
// # Restoring the store
//
// A backup of the store does not contain the data keys that were generated after it. If the store is
// restored from a backup or a dump, a running sealer writes back the data keys that it generated and still
// has in memory. It checks that a data key is in the store before it seals a value, if the last check is
// more than a second old, and again half a second afterwards. A value that is sealed after the restore can
// therefore be lost only if it is sealed within the first second, and the process exits before the next
// successful check. Call [Sealer.Restored] to prevent this loss.
//
// A data key cannot be written back while no version of the custodian's key is able to wrap it, for example
// after the custodian was restored from a backup that is older than its key. Nor can it be written back
// once its sealer has stopped. If the values are stored separately from the data keys, never restore a
// backup of the data keys that is older than the values.
//
// # Security properties
//
// A value that opens successfully was sealed under the same data key with the same additional data, and has
// not been modified, truncated or reordered. A data key seals at most [MaxUses] values and [MaxBytes]
// bytes. A stream counts as one value, and its bytes do not count because it has its own derived key.
//
// The package has these limitations:
//   - It does not detect that a value was replaced by an older one with the same additional data.
//   - If the custodian's key is an RSA key, anyone who has the public key can seal values.
//   - It does not hide the length of a value.
//   - A data key can leave traces in memory after its eviction from the cache. The key's own bytes
//     are locked in memory and wiped. However, the round keys that crypto/aes computes stay on the
//     heap until the garbage collector reuses that memory, or wipes it in a program that was built
//     with GOEXPERIMENT=runtimesecret.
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
	// MaxUses is the maximum number of values that one data key seals. This is the limit for AES-GCM with
	// random nonces in NIST SP 800-38D, section 8.3.
	MaxUses = 1 << 32
	// MaxBytes is the maximum total size of the values that one data key seals, and thus also of a single
	// value. It is 64 GiB minus 32 bytes, the limit for one message in section 5.2.1.1 of the same standard.
	MaxBytes = 1<<36 - 32
	// Overhead is the number of bytes that [Sealer.Seal] adds to a value: a header, a 12-byte nonce and a
	// 16-byte authentication tag.
	Overhead = headerSize + 12 + 16
)

// ErrOpen is returned when sealed data cannot be authenticated. The data was modified or truncated, or was
// sealed with a different key, cluster or additional data. The error does not distinguish these cases.
var ErrOpen = errors.New(
	"envelope: cannot decrypt: the data was modified, or was sealed with a different key or additional data")

// ErrNoDataKey is returned by the Get method of a [Store] that has no data key with the requested ID.
var ErrNoDataKey = errors.New("envelope: the store has no such data key")

var (
	errClosed           = errors.New("envelope: already closed")
	errVersionDestroyed = errors.New("envelope: the key version that wraps the stream's data key was destroyed, " +
		"so nobody could read the stream: write it again")
)

// A Custodian holds the key that wraps the data keys. Both *node.Node and *client.Client implement it. An
// implementation must not retain the slices that are passed to it.
//
// With a *node.Node, a sealer stops sealing under a data key as soon as that node learns that the version which
// wraps it is destroyed. A client is not notified, so its sealer continues for up to [Config.KeyAge], and the
// values that it seals are lost. See [KeyVersion] for how to retire a version safely.
type Custodian interface {
	// Encrypt encrypts plaintext under the newest version of a key. The response includes the version number.
	Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error)
	// Decrypt decrypts ciphertext with the given key, which has the form NAME@VERSION. If the ciphertext is
	// invalid, the error must match hsm.ErrDecryption or an api.Error with api.CodeDecryption.
	Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error)
}

// A destructionReporter is a [Custodian] that knows without a request which key versions are destroyed.
// *node.Node implements it.
type destructionReporter interface {
	IsVersionDestroyed(key string, version uint32) bool
}

// A Store persists wrapped data keys, typically in a table with two columns: the ID and the wrapped key.
// Wrapped data keys are not secret, but losing one loses every value that was sealed under it. Bytes [1:17]
// of a sealed value are the ID of its data key. The methods are called concurrently, and also in the
// background after Seal has returned.
//
// After restoring the table, call [Sealer.Restored]. Otherwise, values that are sealed within the first
// second can be lost, as the package comment explains. A sealer also writes back a row that was deleted on
// purpose. To delete a data key permanently, first close the sealer that generated it, or wait until the
// sealer has wiped it (see [Config.KeyAge]).
type Store interface {
	// Put adds a wrapped data key, or replaces the one with the same ID, and returns once the write is durable.
	// Put must not take part in a transaction of the caller of Seal, because a rollback would lose the values
	// that other callers have sealed under the same data key.
	Put(ctx context.Context, id [16]byte, wrapped []byte) error
	// Get returns the wrapped data key that was passed to Put, or its replacement from Rewrap. It returns
	// ErrNoDataKey if the ID is unknown. The sealer treats any other error as a failure of the store. If it was
	// checking a row that it has been able to read before, it writes the row again as a precaution.
	Get(ctx context.Context, id [16]byte) ([]byte, error)
}

// Config specifies a sealer's custodian and store, and limits how long a data key stays in memory. A data
// key that reaches one of the limits is evicted, and is wiped once it is no longer in use. If it was sealing new
// values, the next value is sealed under a new data key. Opening a value whose data key was evicted unwraps that
// key again.
type Config struct {
	Custodian Custodian
	// Key is the name, without a version, of the custodian's AES or RSA key that wraps the data keys.
	Key   string
	Store Store

	// CacheKeys is the number of unwrapped data keys to cache. Each occupies 4 KiB of locked memory. Zero means
	// 1,000. The data key that seals new values is never evicted to make space for others.
	CacheKeys int
	// KeyAge is how long an unwrapped data key is cached. Zero means one hour. A sealer can continue to work
	// for this long after an operator has disabled the custodian's key or revoked access to it. An expired data
	// key seals no new values, but stays in memory until it is known to be in the store and the stream writers
	// that use it have been closed.
	KeyAge time.Duration
	// KeyUses is the total number of seal and open operations after which a data key is evicted. Zero means MaxUses.
	KeyUses uint64
	// KeyBytes is the maximum total size of the values sealed under one data key. Zero means MaxBytes.
	KeyBytes uint64
}

func (c *Config) validate() error {
	if c.Custodian == nil || c.Store == nil {
		return errors.New("envelope: Config.Custodian and Config.Store are required")
	}
	// With a version in the name, data keys could be wrapped but not unwrapped.
	if c.Key == "" || strings.Contains(c.Key, "@") {
		return fmt.Errorf("envelope: invalid Config.Key %.140q: must be a key name without a version", c.Key)
	}
	if c.CacheKeys < 0 || c.KeyAge < 0 || c.KeyUses > MaxUses || c.KeyBytes > MaxBytes {
		return fmt.Errorf("envelope: invalid Config: CacheKeys and KeyAge must not be negative; "+
			"KeyUses must be at most %d; KeyBytes must be at most %d",
			uint64(MaxUses), uint64(MaxBytes))
	}
	return nil
}

// A Sealer seals and opens values. It is safe for concurrent use. Several sealers, in one process or in
// many, may share a store, because each seals only under data keys that it generated itself.
type Sealer struct {
	custodian Custodian
	keyName   string
	store     Store
	cache     *cache
}

// New returns a sealer with the given configuration. It does not contact the custodian or the store.
func New(config Config) (*Sealer, error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	s := &Sealer{custodian: config.Custodian, keyName: config.Key, store: config.Store, cache: newCache(config)}
	s.cache.checkRow = s.checkRow
	return s, nil
}

// Seal encrypts and authenticates a value. The result is [Overhead] bytes longer than the value.
//
// The additional data should uniquely identify where the value is stored, such as its table and row. It is
// authenticated but not included in the result, so the same bytes must be passed to [Sealer.Open].
func (s *Sealer) Seal(ctx context.Context, value, additional []byte) ([]byte, error) {
	d, err := s.acquireSealingKey(ctx, uint64(len(value)))
	if err != nil {
		return nil, err
	}
	defer s.cache.releaseAfterSeal(d)
	header := appendHeader(make([]byte, 0, Overhead+len(value)), formatValue, d.id)
	return d.valueAEAD.Seal(header, nil, value, additional), nil // valueAEAD generates the nonce
}

// Open decrypts a result of [Sealer.Seal], and returns [ErrOpen] if it is not authentic. Open also returns
// errors from the store and the custodian, for example if the key version that wraps the data key was
// destroyed.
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
