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

// database reads and writes names and values in plaintext. The log and the rows hold neither.
// Only the process that leads does this.
type database struct {
	log  *replicatedLog
	rows *table
	seal sealer

	mu            sync.Mutex
	nameKey       []byte // nil until it is first needed
	sealedNameKey []byte // the row from which nameKey was read
}

// The names of rows, or their first parts.
const (
	valueRow   = "value "   // then the HMAC of a name; the row holds that name and its value, sealed
	nameKeyRow = "name key" // the row holds the key of those HMACs, sealed
)

// sealer is what the database uses of raftfsm.FSM.
type sealer interface {
	Seal(ctx context.Context, value, additional []byte) ([]byte, error)
	Open(ctx context.Context, sealed, additional []byte) ([]byte, error)
	Propose(ctx context.Context, entry []byte, sealed ...[]byte) (any, error)
}

// custodianKey is the name of the custodians' key that wraps all others.
const custodianKey = "sealedkv"

var (
	errNoValue  = errors.New("there is no value of this name")
	errRestored = errors.New("the database was restored from a backup meanwhile: put the value again")
)

// put seals the value before it proposes the entry: the log, its copies and its snapshots get
// ciphertext.
func (d *database) put(ctx context.Context, name string, value []byte) error {
	restores := d.rows.restores.Load()
	row, err := d.rowName(ctx, name)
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
	if _, err := d.seal.Propose(ctx, rowEntry(setRow, row, sealed), sealed); err != nil {
		return err
	}
	if d.rows.restores.Load() != restores { // the row's name may derive from a name key that was replaced
		return errRestored
	}
	return nil
}

func (d *database) get(ctx context.Context, name string) ([]byte, error) {
	row, err := d.rowName(ctx, name)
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
	row, err := d.rowName(ctx, name)
	if err != nil {
		return err
	}
	_, err = d.seal.Propose(ctx, rowEntry(deleteRow, row, nil))
	return err
}

// names decrypts every value. An index would be one more sealed row.
func (d *database) names(ctx context.Context) ([]string, error) {
	if err := d.log.readBarrier(); err != nil {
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

// rowName returns the name of the row that holds a name's value. The log must not reveal names, and
// a name must lead to the same row each time: so the row's name has an HMAC, under a key of its
// own.
func (d *database) rowName(ctx context.Context, name string) (string, error) {
	if err := d.log.readBarrier(); err != nil {
		return "", err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.rows.get(nameKeyRow) == nil {
		fresh := make([]byte, 32)
		rand.Read(fresh)
		sealed, err := d.seal.Seal(ctx, fresh, []byte(nameKeyRow))
		if err != nil {
			return "", err
		}
		if _, err := d.seal.Propose(ctx, rowEntry(addRow, nameKeyRow, sealed), sealed); err != nil {
			return "", err
		}
	}
	if sealed := d.rows.get(nameKeyRow); !bytes.Equal(sealed, d.sealedNameKey) {
		nameKey, err := d.seal.Open(ctx, sealed, []byte(nameKeyRow))
		if err != nil {
			return "", err
		}
		d.nameKey, d.sealedNameKey = nameKey, sealed
	}
	mac := hmac.New(sha256.New, d.nameKey)
	mac.Write([]byte(name))
	return string(mac.Sum([]byte(valueRow))), nil
}
