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

// The host program and its embedded nodes share one Raft log. These prefixes distinguish the kinds of entry.
// Numbers are big-endian. See also docs/format.md.
const (
	// replicaTag precedes a command for the nodes' own state machine, the replica.
	replicaTag = "\x00KCFSM\x01c"
	// dataKeyTag precedes a data key, which encrypts the host's values: a Raft term, the key's ID and the wrapped key.
	dataKeyTag = "\x00KCFSM\x01k"
	// hostTag precedes a count, that many IDs of data keys, and an entry of the host whose values need those keys.
	hostTag = "\x00KCFSM\x01h"

	termSize  = 8 // bytes of the term after dataKeyTag
	countSize = 4 // bytes of the count after hostTag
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
// [envelope.ErrNoDataKey]. If the key version that wraps such a data key is destroyed, the error wraps
// [ErrVersionDestroyed]. After an error from Raft or ctx, or a concurrent destruction, the entry may still be applied.
//
// An entry without sealed values may also be passed to raft.Raft.Apply, unless it can begin with "\x00KCFSM", as it
// can if users choose its first bytes. Propose delivers any entry to the host unchanged.
func (f *FSM) Propose(ctx context.Context, entry []byte, sealed ...[]byte) (any, error) {
	data := binary.BigEndian.AppendUint32([]byte(hostTag), uint32(len(sealed)))
	for _, value := range sealed {
		if len(value) < envelope.Overhead {
			return nil, errors.New("raftfsm: a value passed to Propose is not a result of Seal; " +
				"this is a bug in the calling program")
		}
		id := dataKeyID(value)
		data = append(data, id[:]...)
	}
	if err := f.checkReadable(sealed); err != nil {
		return nil, err
	}
	result, err := f.commit(ctx, append(data, entry...))
	if err != nil {
		return nil, err
	}
	// A destruction may have preceded the entry in the log. Apply cannot reject the entry for that reason, because
	// servers that run an older build would accept it. The write must at least not be acknowledged.
	if err := f.checkReadable(sealed); err != nil {
		return nil, err
	}
	return result, nil
}

// checkReadable returns an error if the data key of one of the sealed values is wrapped under a destroyed version.
func (f *FSM) checkReadable(sealed [][]byte) error {
	for _, value := range sealed {
		id := dataKeyID(value)
		if wrapped := f.keys.get(id); f.isVersionDestroyed(wrapped) {
			return fmt.Errorf("raftfsm: the value would be unreadable: %w", f.destroyedError(id, wrapped))
		}
	}
	return nil
}

// commit appends data to the log and returns the result of applying it. It converts a rejection to an error.
func (f *FSM) commit(ctx context.Context, data []byte) (any, error) {
	_, result, err := f.log.Append(ctx, data)
	if rejected, ok := result.(rejection); ok {
		return nil, rejected.err
	}
	return result, err
}

// Apply implements raft.FSM.
func (f *FSM) Apply(entry *raft.Log) any { return f.ApplyBatch([]*raft.Log{entry})[0] }

// ApplyBatch implements raft.BatchingFSM. It applies this package's entries itself, and passes the others to the host,
// as one batch if the host supports that.
func (f *FSM) ApplyBatch(entries []*raft.Log) []any {
	results := make([]any, len(entries))
	batcher, isBatcher := f.host.(raft.BatchingFSM)
	store, storesConfiguration := f.host.(raft.ConfigurationStore)
	var batch []*raft.Log
	var resultIndexes []int // resultIndexes[j] is the index in results for batch[j]
	for i, entry := range entries {
		if entry.Type == raft.LogCommand {
			hostEntry, result := f.applyOrExtractHostEntry(*entry)
			if hostEntry == nil { // already applied or rejected
				results[i] = result
				continue
			}
			entry = hostEntry
		}
		switch {
		case isBatcher:
			batch = append(batch, entry)
			resultIndexes = append(resultIndexes, i)
		case entry.Type == raft.LogCommand:
			results[i] = f.host.Apply(entry)
		case entry.Type == raft.LogConfiguration && storesConfiguration:
			store.StoreConfiguration(entry.Index, raft.DecodeConfiguration(entry.Data))
		}
	}
	if len(batch) > 0 {
		for j, result := range batcher.ApplyBatch(batch) {
			results[resultIndexes[j]] = result
		}
	}
	return results
}

// applyOrExtractHostEntry applies a command of this package and returns its result, or returns the entry that the
// host must apply. It modifies a copy of the entry, because Raft may still be replicating the original.
func (f *FSM) applyOrExtractHostEntry(entry raft.Log) (forHost *raft.Log, result any) {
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
	f.needsSnapshotHeader = true // from now on, snapshots must include this package's state as well as the host's
	return nil, result
}

// splitEntry decodes a command into the field of Parts for its owner. A command that is not a well-formed entry of
// this package is decoded by Config.SplitEntry if that is set, and otherwise belongs to the host.
//
// It returns an error if the restore of a backup may have invalidated the command since it was prepared.
func (f *FSM) splitEntry(entry *raft.Log) (Parts, error) {
	if body, ok := bytes.CutPrefix(entry.Data, []byte(replicaTag)); ok {
		return Parts{Replica: body}, nil
	}
	if body, ok := bytes.CutPrefix(entry.Data, []byte(dataKeyTag)); ok && len(body) > termSize+idSize {
		// The proposer checked the data key in the recorded term. If the term has changed, another leader may
		// have restored a backup without the key version that wraps the data key.
		if binary.BigEndian.Uint64(body) != entry.Term { // see keyStore.Put
			return Parts{}, raft.ErrLeadershipLost
		}
		id, wrapped := keyID(body[termSize:]), body[termSize+idSize:]
		return Parts{DataKeys: wrappedKeys{id: wrapped}}, nil
	}
	if body, ok := bytes.CutPrefix(entry.Data, []byte(hostTag)); ok && len(body) >= countSize {
		idCount := int64(binary.BigEndian.Uint32(body))
		if idsEnd := countSize + idSize*idCount; idsEnd <= int64(len(body)) {
			for id := range slices.Chunk(body[countSize:idsEnd], idSize) {
				if f.keys.get(keyID(id)) == nil {
					return Parts{}, errKeyRemoved
				}
			}
			return Parts{Host: body[idsEnd:]}, nil
		}
	}
	if f.config.SplitEntry != nil { // decodes the format that the host used before it adopted this package
		return f.config.SplitEntry(entry.Data), nil
	}
	return Parts{Host: entry.Data}, nil
}
