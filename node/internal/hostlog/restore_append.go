package hostlog

import (
	"bytes"
	"context"
	"encoding/binary"
	"slices"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// restorePieceSize leaves room for the magic and the header of a restore entry.
const restorePieceSize = replog.MaxCommandSize - 64

// restoreEntryTimeout limits the wait for one entry. Applying the last one includes loading the whole state.
const restoreEntryTimeout = time.Minute

// AppendRestore replaces the state current with next on all servers. It must be called on the host's leader, whose
// node need not be in a cluster. The caller must have validated next. Whatever the result, each server has one of the
// two states, and the call can be repeated. ctx does not cancel it, or a state that takes longer than a request could
// never be appended.
//
// An [*fsm.Error] means that the replicas have refused the restore.
func AppendRestore(ctx context.Context, r *Replica, signed SignedRestore, current, next *fsm.View) error {
	entries, err := encodeRestore(signed, current, next)
	if err != nil {
		return err
	}
	r.mu.Lock()
	appendEntry := r.hostLog.Append
	if r.nodeLog != nil {
		appendEntry = r.nodeLog.appendToHost // its barriers and Close must know of the entries
	}
	r.mu.Unlock()

	for _, entry := range entries {
		entryCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), restoreEntryTimeout)
		_, result, err := appendEntry(entryCtx, entry)
		cancel()
		if err != nil {
			return err
		}
		switch result := result.(type) {
		case fsm.Result:
			if result.Err != nil {
				return result.Err
			}
		case replog.NotAppliedResult:
			return result.Cause
		default:
			return &ResultError{got: result}
		}
	}
	return nil
}

// encodeRestore returns the restore entries that replace current with next.
func encodeRestore(signed SignedRestore, current, next *fsm.View) (entries [][]byte, _ error) {
	var payload bytes.Buffer
	if err := cbor.MarshalToBuffer(signed, &payload); err != nil {
		return nil, err
	}
	if _, err := next.Snapshot().WriteTo(&payload); err != nil {
		return nil, err
	}
	pieces := slices.Collect(slices.Chunk(payload.Bytes(), restorePieceSize))
	for i, piece := range pieces {
		header := restoreHeader{Replaces: current.Digest(), Number: uint32(i), Count: uint32(len(pieces))}
		entry, err := binary.Append([]byte(restoreMagic), binary.BigEndian, header)
		if err != nil {
			return nil, err
		}
		entries = append(entries, append(entry, piece...))
	}
	return entries, nil
}
