package raftfsm

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/envelope"
)

// The prefixes of this package's log entries. docs/format.md describes what follows each.
const (
	replicaTag = "\x00KCFSM\x01c"
	dataKeyTag = "\x00KCFSM\x01k"
	hostTag    = "\x00KCFSM\x01h"
)

// rejection is the result of an entry that changed nothing. Its type distinguishes it from the host's results.
type rejection struct{ err error }

var errKeyRemoved = fmt.Errorf("raftfsm: a restore has removed the value's data key; seal the value again: %w",
	envelope.ErrNoDataKey)

func encodeReplicaEntry(entry []byte) []byte { return append([]byte(replicaTag), entry...) }

// Propose commits an entry for the host's state machine, and returns the result of its Apply. Call it on the leader,
// in place of raft.Raft.Apply, and pass as sealed each result of [FSM.Seal] that the entry contains.
//
// If a restore has removed the data key of one of those values, no server applies the entry, and the error wraps
// [envelope.ErrNoDataKey]. After an error from Raft or ctx, the entry may still be applied.
//
// An entry without sealed values may also be passed to raft.Raft.Apply, unless it can begin with "\x00KCFSM", as it
// can if users choose its first bytes. Propose delivers any entry to the host unchanged.
func (f *FSM) Propose(ctx context.Context, entry []byte, sealed ...[]byte) (any, error) {
	data := binary.BigEndian.AppendUint32([]byte(hostTag), uint32(len(sealed)))
	for _, value := range sealed {
		if len(value) < envelope.Overhead {
			return nil, errors.New("raftfsm: a value passed to Propose is not a result of Seal")
		}
		id := dataKeyID(value)
		data = append(data, id[:]...)
	}
	return f.commit(ctx, append(data, entry...))
}

func (f *FSM) commit(ctx context.Context, data []byte) (any, error) {
	_, result, err := f.log.Append(ctx, data)
	if rejected, ok := result.(rejection); ok {
		return nil, rejected.err
	}
	return result, err
}

// Apply implements raft.FSM.
func (f *FSM) Apply(entry *raft.Log) any { return f.ApplyBatch([]*raft.Log{entry})[0] }

// ApplyBatch implements raft.BatchingFSM.
func (f *FSM) ApplyBatch(entries []*raft.Log) []any {
	results := make([]any, len(entries))
	batcher, isBatcher := f.host.(raft.BatchingFSM)
	store, storesConfiguration := f.host.(raft.ConfigurationStore)
	var batch []*raft.Log
	var positions []int // of the batch's entries in results
	for i, entry := range entries {
		if entry.Type == raft.LogCommand {
			entry, results[i] = f.applyOrUnwrap(*entry)
		}
		switch {
		case entry == nil:
		case isBatcher:
			batch, positions = append(batch, entry), append(positions, i)
		case entry.Type == raft.LogCommand:
			results[i] = f.host.Apply(entry)
		case entry.Type == raft.LogConfiguration && storesConfiguration:
			store.StoreConfiguration(entry.Index, raft.DecodeConfiguration(entry.Data))
		}
	}
	if len(batch) > 0 {
		for i, result := range batcher.ApplyBatch(batch) {
			results[positions[i]] = result
		}
	}
	return results
}

// applyOrUnwrap applies a command of this package and returns its result, or returns the entry that the host must
// apply. It modifies a copy of the entry, because Raft may still be replicating the original.
func (f *FSM) applyOrUnwrap(entry raft.Log) (forHost *raft.Log, result any) {
	parts, err := f.splitEntry(&entry)
	switch {
	case err != nil:
		return nil, rejection{err}
	case parts.Replica != nil:
		result = f.replica.Apply(entry.Index, parts.Replica)
	case parts.DataKeys != nil:
		f.keys.add(parts.DataKeys)
	default:
		entry.Data = parts.Host
		return &entry, nil
	}
	f.inUse = true
	return nil, result
}

// splitEntry decodes a command, and returns an error if its precondition does not hold. Anything that is not a
// well-formed entry of this package belongs to the host.
func (f *FSM) splitEntry(entry *raft.Log) (Parts, error) {
	if body, ok := bytes.CutPrefix(entry.Data, []byte(replicaTag)); ok {
		return Parts{Replica: body}, nil
	}
	if body, ok := bytes.CutPrefix(entry.Data, []byte(dataKeyTag)); ok && len(body) > 8+idSize {
		if binary.BigEndian.Uint64(body) != entry.Term { // see keyStore.Put
			return Parts{}, raft.ErrLeadershipLost
		}
		return Parts{DataKeys: wrappedKeys{keyID(body[8:]): body[8+idSize:]}}, nil
	}
	if body, ok := bytes.CutPrefix(entry.Data, []byte(hostTag)); ok && len(body) >= 4 {
		if end := 4 + idSize*int64(binary.BigEndian.Uint32(body)); end <= int64(len(body)) {
			for id := range slices.Chunk(body[4:end], idSize) {
				if f.keys.get(keyID(id)) == nil {
					return Parts{}, errKeyRemoved
				}
			}
			return Parts{Host: body[end:]}, nil
		}
	}
	if f.config.SplitEntry != nil {
		return f.config.SplitEntry(entry.Data), nil
	}
	return Parts{Host: entry.Data}, nil
}
