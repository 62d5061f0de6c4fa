package main

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"sync"
)

// database is the plaintext interface to the store, and works only on the leader. It seals (encrypts) names and
// values before they reach the log or the table, and opens (decrypts) them when they are read.
//
// Each value is stored in one row of the table. So that the log does not reveal the value's name, the row is named by
// an HMAC of that name. The key of the HMAC, called the name key, is sealed and stored in a row of its own.
type database struct {
	log    *replicatedLog
	rows   *table
	sealer sealer

	mu            sync.Mutex
	nameKey       []byte // the cached HMAC key for row names; nil until it is first needed
	sealedNameKey []byte // the ciphertext of nameKey, used to detect that the cache is stale
}

// The table has two kinds of row.
const (
	valueRowPrefix = "value "   // followed by the HMAC of a name; the row holds the sealed name and value
	nameKeyRow     = "name key" // the row holds the sealed HMAC key
)

// sealer is the subset of [raftfsm.FSM] that the database uses.
type sealer interface {
	Seal(ctx context.Context, value, additional []byte) ([]byte, error)
	Open(ctx context.Context, sealed, additional []byte) ([]byte, error)
	// Propose commits entry to the log. sealed lists the ciphertexts in entry, so that the entry can be rejected if a
	// restore has removed a data key that they need.
	Propose(ctx context.Context, entry []byte, sealed ...[]byte) (any, error)
}

// custodianKey is the name of the keycustodian key that wraps the data keys, which in turn encrypt the rows.
const custodianKey = "sealedkv"

var (
	errNoValue  = errors.New("there is no value with this name")
	errRestored = errors.New("the database was restored from a backup during the request: put the value again")
)

// put stores a value under name. It seals both before it proposes the entry, so that the log, its replicas and its
// snapshots contain ciphertext.
func (d *database) put(ctx context.Context, name string, value []byte) error {
	restoresBefore := d.rows.restoreCount.Load()
	row, err := d.resolveRow(ctx, name)
	if err != nil {
		return err
	}
	record := append(binary.AppendUvarint(nil, uint64(len(name))), name...)
	// The row name is authenticated as additional data, so a value that is moved to another row fails to decrypt.
	sealed, err := d.sealer.Seal(ctx, append(record, value...), []byte(row))
	if err != nil {
		return err
	}
	if _, err := d.sealer.Propose(ctx, encodeRowEntry(setRow, row, sealed), sealed); err != nil {
		return err
	}
	// A concurrent restore from a backup may have replaced the name key, and get would then not find the row.
	if d.rows.restoreCount.Load() != restoresBefore {
		return errRestored
	}
	return nil
}

func (d *database) get(ctx context.Context, name string) ([]byte, error) {
	row, err := d.resolveRow(ctx, name)
	if err != nil {
		return nil, err
	}
	sealed := d.rows.get(row)
	if sealed == nil {
		return nil, errNoValue
	}
	_, value, err := d.open(ctx, row, sealed)
	return value, err
}

func (d *database) delete(ctx context.Context, name string) error {
	row, err := d.resolveRow(ctx, name)
	if err != nil {
		return err
	}
	_, err = d.sealer.Propose(ctx, encodeRowEntry(deleteRow, row, nil))
	return err
}

// names returns the sorted names of all values. It has to decrypt every value, which a larger database could avoid
// with an index in another sealed row.
func (d *database) names(ctx context.Context) ([]string, error) {
	if err := d.log.readBarrier(); err != nil {
		return nil, err
	}
	var names []string
	for row, sealed := range d.rows.all() {
		if !strings.HasPrefix(row, valueRowPrefix) {
			continue
		}
		name, _, err := d.open(ctx, row, sealed)
		if err != nil {
			return nil, err
		}
		names = append(names, name)
	}
	slices.Sort(names)
	return names, nil
}

// open decrypts a value row. The plaintext consists of the name's length as a uvarint, the name and the value.
func (d *database) open(ctx context.Context, row string, sealed []byte) (name string, value []byte, err error) {
	record, err := d.sealer.Open(ctx, sealed, []byte(row))
	if err != nil {
		return "", nil, err
	}
	nameLen, prefixLen := binary.Uvarint(record)
	record = record[prefixLen:]
	return string(record[:nameLen]), record[nameLen:], nil
}

// resolveRow returns the name of the row that stores the value of name. It first waits until the table is up to date,
// so the caller can then read the row. On first use, it generates and replicates the name key.
func (d *database) resolveRow(ctx context.Context, name string) (string, error) {
	if err := d.log.readBarrier(); err != nil {
		return "", err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.rows.get(nameKeyRow) == nil {
		newKey := make([]byte, sha256.Size)
		rand.Read(newKey)
		sealed, err := d.sealer.Seal(ctx, newKey, []byte(nameKeyRow))
		if err != nil {
			return "", err
		}
		if _, err := d.sealer.Propose(ctx, encodeRowEntry(addRow, nameKeyRow, sealed), sealed); err != nil {
			return "", err
		}
	}

	// Use the key in the table, which need not be the one proposed above: addRow has no effect if the row exists by
	// the time it is applied. A restore may also have replaced the key since it was cached.
	if sealed := d.rows.get(nameKeyRow); !bytes.Equal(sealed, d.sealedNameKey) {
		nameKey, err := d.sealer.Open(ctx, sealed, []byte(nameKeyRow))
		if err != nil {
			return "", err
		}
		d.nameKey, d.sealedNameKey = nameKey, sealed
	}
	mac := hmac.New(sha256.New, d.nameKey)
	mac.Write([]byte(name))
	return string(mac.Sum([]byte(valueRowPrefix))), nil
}
