package raftfsm

import (
	"context"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/internal/state"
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
//
// If the key version that wraps the current data key has been deleted, Seal uses the newest version instead. It fails
// if that version is not enabled.
func (f *FSM) Seal(ctx context.Context, value, additional []byte) ([]byte, error) {
	if f.node == nil {
		return nil, errNoNode
	}
	sealed, err := f.sealer.Seal(ctx, value, additional)
	if err != nil {
		return nil, err
	}
	id := dataKeyID(sealed)
	if wrapped := f.keys.get(id); wrapped != nil && f.checkNotDeleted(wrapped) == nil {
		return sealed, nil
	}
	// A restore has removed the current data key, or its version was deleted before it was rewrapped. Restored makes
	// the sealer store it again, under the newest version.
	if err := f.sealer.Restored(ctx); err != nil {
		return nil, err
	}
	if err := f.checkNotDeleted(f.keys.get(id)); err != nil {
		return nil, err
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

// keyStore stores the sealer's data keys in the Raft log, and reports to the node which key versions they need.
type keyStore struct{ *FSM }

// Put implements envelope.Store.
//
// The data key may have been wrapped just before a restore, under a key version that the restore discarded. Nobody
// could unwrap such a data key, so Put rejects a version that is newer than the current one.
//
// No restore can come between that check and the log entry. keysLock excludes a restore on this server. A restore by
// another leader changes the Raft term, and the entry is rejected unless it is appended in the term that it records.
//
// Put also rejects a deleted version, because the leader may already have found that no data key needs it. See Freeze.
func (s keyStore) Put(ctx context.Context, id keyID, wrapped []byte) error {
	if err := s.keysLock.Acquire(ctx); err != nil {
		return err
	}
	defer s.keysLock.Release()
	term := binary.BigEndian.AppendUint64(nil, s.raft.CurrentTerm())
	if err := s.log.Barrier(ctx); err != nil {
		return err
	}
	probe, err := s.probeKey(ctx)
	if err != nil {
		return err
	}
	if version, err := envelope.KeyVersion(wrapped); err != nil || version > probe.Version {
		return fmt.Errorf("raftfsm: version %d of key %s is no longer available; try again", version, s.config.Key)
	}
	if err := s.checkNotDeleted(wrapped); err != nil {
		return fmt.Errorf("%w; try again", err)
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

// SetState implements hostlog.DataKeys.
func (s keyStore) SetState(nodes *state.State) { s.nodeState = nodes }

// KeyName implements hostlog.DataKeys.
func (s keyStore) KeyName() string { return s.config.Key }

// CountByVersion implements hostlog.DataKeys.
func (s keyStore) CountByVersion() map[uint64]int { return s.keys.countByVersion() }

// Freeze implements hostlog.DataKeys. Once it holds keysLock, every earlier Put has passed its entry to Raft, so the
// barrier waits for that entry. A Put of a previous leader is either applied before the barrier or rejected.
func (s keyStore) Freeze(ctx context.Context, f func() error) error {
	if err := s.keysLock.Acquire(ctx); err != nil {
		return err
	}
	defer s.keysLock.Release()
	if err := s.log.Barrier(ctx); err != nil {
		return err
	}
	return f()
}

// probeKey encrypts a dummy byte with the cluster's key. The response has the version that wraps new data keys.
func (f *FSM) probeKey(ctx context.Context) (api.EncryptResponse, error) {
	return f.node.Encrypt(ctx, f.config.Key, []byte{0}, []byte("keycustodian raftfsm version probe"))
}

// noSuchVersion is the state of a version that the log does not record. A backup of another cluster can name one.
const noSuchVersion fsm.VersionState = 0

// versionState returns the state of a version of the cluster's key in the log.
func (f *FSM) versionState(number uint64) fsm.VersionState {
	view := f.nodeState.Machine.State()
	key, ok := view.Key(f.config.Key)
	if !ok {
		return noSuchVersion
	}
	version, ok := view.Version(key.ID, number)
	if !ok {
		return noSuchVersion
	}
	return version.State
}

// isVersionDestroyed reports whether the log records the key version that wraps a data key as destroyed.
func (f *FSM) isVersionDestroyed(wrapped []byte) bool {
	versionState := f.versionState(versionOf(wrapped))
	return versionState != noSuchVersion && !versionState.Live()
}

// checkNotDeleted returns an error if the key version that wraps a data key is destroyed or pending deletion.
func (f *FSM) checkNotDeleted(wrapped []byte) error {
	version := versionOf(wrapped)
	if versionState := f.versionState(version); versionState != noSuchVersion && versionState.Deleted() {
		return fmt.Errorf("raftfsm: %s@%d, which wraps the data key, is %s", f.config.Key, version, versionState)
	}
	return nil
}
