package raftfsm

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

var ErrDamaged = errDamaged

func StoreOf(f *FSM) envelope.Store { return keyStore{f} }

func KeysLockOf(f *FSM) wait.Lock { return f.keysLock }

// PutUnchecked commits a data key without the checks of Put.
func PutUnchecked(ctx context.Context, f *FSM, id [16]byte, wrapped []byte) error {
	term := binary.BigEndian.AppendUint64(nil, f.raft.CurrentTerm())
	_, err := f.commit(ctx, slices.Concat([]byte(dataKeyTag), term, id[:], wrapped))
	return err
}
