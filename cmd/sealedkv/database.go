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

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/envelope"
)

// database reads and writes names and values in plaintext. The log and the rows hold neither.
// Only the process that leads does this.
type database struct {
	log  *replicatedLog
	rows *table
	seal sealer
	// cluster returns the ID of the custodians' cluster, or zero if none is known.
	cluster func() [16]byte

	mu       sync.Mutex
	nameKey  []byte // nil until it is first needed
	sealed   []byte // the row from which nameKey was read
	restores uint64 // of the rows, when this process last took note of them
}

// The names of rows, or their first parts.
const (
	valueRow   = "value "    // then the HMAC of a name; the row holds that name and its value, sealed
	dataKeyRow = "data key " // then its ID; the row holds a key that seals values, wrapped by the custodian
	nameKeyRow = "name key"  // the row holds the key of those HMACs, sealed
)

// sealer is what the database uses of envelope.Sealer.
type sealer interface {
	Seal(ctx context.Context, value, additional []byte) ([]byte, error)
	Open(ctx context.Context, sealed, additional []byte) ([]byte, error)
	Rewrap(ctx context.Context, wrapped []byte) ([]byte, error)
	Restored(ctx context.Context) error
	Close()
}

// custodianKey is the name of the custodians' key that wraps all others.
const custodianKey = "sealedkv"

// newSealer returns a sealer whose data keys the custodian wraps. Each data key seals many
// values, so a device does one operation for thousands of values.
func newSealer(custodian *node.Node, store dataKeys) (sealer, error) {
	return envelope.New(envelope.Config{Custodian: custodian, Key: custodianKey, Store: store})
}

// dataKeys keeps wrapped data keys in the database itself, where they are as durable as the
// values that they seal.
type dataKeys struct {
	log  *replicatedLog
	rows *table
}

// Put implements envelope.Store.
func (k dataKeys) Put(_ context.Context, id [16]byte, wrapped []byte) error {
	return k.log.append(rowEntry(setRow, dataKeyRow+string(id[:]), wrapped))
}

// Get implements envelope.Store.
func (k dataKeys) Get(_ context.Context, id [16]byte) ([]byte, error) {
	if wrapped := k.rows.get(dataKeyRow + string(id[:])); wrapped != nil {
		return wrapped, nil
	}
	return nil, envelope.ErrNoDataKey
}

var (
	errNoValue  = errors.New("there is no value of this name")
	errRestored = errors.New("the database was restored from a backup meanwhile: put the value again")
)

// put seals the value before it proposes the entry: the log, its copies and its snapshots get
// ciphertext.
func (d *database) put(ctx context.Context, name string, value []byte) error {
	restores := d.rows.restores.Load()
	row, err := d.row(ctx, name)
	if err != nil {
		return err
	}
	record := append(binary.AppendUvarint(nil, uint64(len(name))), name...)
	// The row's name is authenticated with the value, so a value that is moved to another row
	// does not open.
	sealed, err := d.seal.Seal(ctx, append(record, value...), []byte(row))
	if err != nil {
		return err
	}
	if err := d.log.append(rowEntry(setRow, row, sealed)); err != nil {
		return err
	}
	if d.rows.restores.Load() != restores { // the rows may lack the keys of this value
		return errRestored
	}
	return nil
}

func (d *database) get(ctx context.Context, name string) ([]byte, error) {
	row, err := d.row(ctx, name)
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
	row, err := d.row(ctx, name)
	if err != nil {
		return err
	}
	return d.log.append(rowEntry(deleteRow, row, nil))
}

// names decrypts every value. An index would be one more sealed row.
func (d *database) names(ctx context.Context) ([]string, error) {
	if err := d.log.current(); err != nil {
		return nil, err
	}
	var names []string
	for row, sealed := range d.rows.all() {
		if !strings.HasPrefix(row, valueRow) {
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

func (d *database) open(ctx context.Context, row string, sealed []byte) (name string, value []byte, err error) {
	record, err := d.seal.Open(ctx, sealed, []byte(row))
	if err != nil {
		return "", nil, err
	}
	length, used := binary.Uvarint(record)
	record = record[used:]
	return string(record[:length]), record[length:], nil
}

// row returns the name of the row that holds a name's value. The log must not reveal names, and
// a name must lead to the same row each time: so the row's name has an HMAC, under a key of its
// own.
func (d *database) row(ctx context.Context, name string) (string, error) {
	if err := d.log.current(); err != nil {
		return "", err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.catchUp(ctx); err != nil {
		return "", err
	}
	if d.rows.get(nameKeyRow) == nil {
		fresh := make([]byte, 32)
		rand.Read(fresh)
		sealed, err := d.seal.Seal(ctx, fresh, []byte(nameKeyRow))
		if err != nil {
			return "", err
		}
		if err := d.log.append(rowEntry(addRow, nameKeyRow, sealed)); err != nil {
			return "", err
		}
	}
	if sealed := d.rows.get(nameKeyRow); !bytes.Equal(sealed, d.sealed) {
		nameKey, err := d.seal.Open(ctx, sealed, []byte(nameKeyRow))
		if err != nil {
			return "", err
		}
		d.nameKey, d.sealed = nameKey, sealed
	}
	mac := hmac.New(sha256.New, d.nameKey)
	mac.Write([]byte(name))
	return string(mac.Sum([]byte(valueRow))), nil
}

// rewrap wraps every data key under the newest version of the custodians' key, and returns
// how many there are. The values stay as they are.
func (d *database) rewrap(ctx context.Context) (count int, err error) {
	if err := d.log.current(); err != nil {
		return 0, err
	}
	for row, wrapped := range d.rows.all() {
		if !strings.HasPrefix(row, dataKeyRow) {
			continue
		}
		again, err := d.seal.Rewrap(ctx, wrapped)
		if err != nil {
			return count, err
		}
		if err := d.log.append(rowEntry(setRow, row, again)); err != nil {
			return count, err
		}
		count++
	}
	return count, nil
}
