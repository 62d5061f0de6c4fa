package raftfsm

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/node/envelope"
)

// Values are encrypted locally under data keys, which f.sealer generates. Each data key is wrapped (encrypted) by the
// cluster's key, Config.Key, and replicated through the Raft log. Restoring a backup can remove a data key, or a
// version of the cluster's key, that the sealer is still using. Seal and keyStore.Put guard against that.

// idSize is the length of a data key's ID, in bytes.
const idSize = 16

type (
	keyID       = [idSize]byte
	wrappedKeys = map[keyID][]byte
)

// dataKeyID returns the ID of the data key that encrypted a value. The ID follows the value's format byte.
func dataKeyID(sealed []byte) keyID { return keyID(sealed[1:]) }

// Seal encrypts a value, as [envelope.Sealer.Seal] does. additional identifies where the value is stored, such as its
// row, and Open requires the same bytes. Call Seal on the leader, because it may have to commit a new data key, and
// commit the result with [FSM.Propose].
func (f *FSM) Seal(ctx context.Context, value, additional []byte) ([]byte, error) {
	if f.node == nil {
		return nil, errNoNode
	}
	sealed, err := f.sealer.Seal(ctx, value, additional)
	if err != nil {
		return nil, err
	}
	if f.keys.get(dataKeyID(sealed)) == nil {
		// A restore has removed the current data key. Restored makes the sealer store it again.
		if err := f.sealer.Restored(ctx); err != nil {
			return nil, err
		}
	}
	return sealed, nil
}

// Open decrypts a value, as [envelope.Sealer.Open] does. It also works on followers, since a data key precedes its
// values in the log. It can fail temporarily while the server restores a snapshot.
func (f *FSM) Open(ctx context.Context, sealed, additional []byte) ([]byte, error) {
	if f.node == nil {
		return nil, errNoNode
	}
	return f.sealer.Open(ctx, sealed, additional)
}

// Rewrap wraps every data key under the newest version of the cluster's key, and returns how many it has rewrapped.
// Call it on the leader after a rotation. The values do not change, and it is safe to retry.
func (f *FSM) Rewrap(ctx context.Context) (count int, err error) {
	if f.node == nil {
		return 0, errNoNode
	}
	if err := f.log.Barrier(ctx); err != nil {
		return 0, err
	}
	for id, wrapped := range f.keys.clone() {
		rewrapped, err := f.sealer.Rewrap(ctx, wrapped)
		if err != nil {
			return count, err
		}
		if err := (keyStore{f}).Put(ctx, id, rewrapped); err != nil {
			return count, err
		}
		count++
	}
	return count, nil
}

// keyStore stores the sealer's data keys in the Raft log.
type keyStore struct{ *FSM }

// Put implements envelope.Store.
//
// The data key may have been wrapped just before a restore, under a key version that the restore discarded. Nobody
// could unwrap such a data key, so Put rejects a version that is newer than the current one.
//
// No restore can come between that check and the log entry. restoreMu excludes a restore on this server. A restore by
// another leader changes the Raft term, and the entry is rejected unless it is appended in the term that it records.
func (s keyStore) Put(ctx context.Context, id keyID, wrapped []byte) error {
	s.restoreMu.RLock()
	defer s.restoreMu.RUnlock()
	term := binary.BigEndian.AppendUint64(nil, s.raft.CurrentTerm())
	if err := s.log.Barrier(ctx); err != nil {
		return err
	}
	// Encrypt a dummy byte to find the current version of the cluster's key.
	probe, err := s.node.Encrypt(ctx, s.config.Key, []byte{0}, []byte("keycustodian raftfsm version probe"))
	if err != nil {
		return err
	}
	if version, err := envelope.KeyVersion(wrapped); err != nil || version > probe.Version {
		return fmt.Errorf("raftfsm: version %d of key %s is no longer available; try again", version, s.config.Key)
	}
	_, err = s.commit(ctx, slices.Concat([]byte(dataKeyTag), term, id[:], wrapped))
	return err
}

// Get implements envelope.Store.
func (s keyStore) Get(_ context.Context, id keyID) ([]byte, error) {
	if wrapped := s.keys.get(id); wrapped != nil {
		return wrapped, nil
	}
	return nil, envelope.ErrNoDataKey
}

// keyTable is the replicated table of wrapped data keys.
type keyTable struct {
	mu   sync.RWMutex
	rows wrappedKeys // never nil; a value is never modified in place
}

func (t *keyTable) get(id keyID) []byte {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.rows[id]
}

func (t *keyTable) clone() wrappedKeys {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return maps.Clone(t.rows)
}

func (t *keyTable) add(keys wrappedKeys) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, wrapped := range keys {
		t.rows[id] = bytes.Clone(wrapped) // the log may reuse the entry's bytes
	}
}

func (t *keyTable) replace(keys wrappedKeys) {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.rows)
	maps.Copy(t.rows, keys)
}
