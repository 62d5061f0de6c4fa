package raftfsm

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc64"
	"io"
	"maps"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
)

// A backup consists of a line of JSON with the raft.SnapshotMeta, a Raft snapshot, and the SHA-256 of both.
// The snapshot has three parts: the state of the host (the program that embeds the nodes), the wrapped data keys that
// encrypt the host's values, and the nodes' own replicated state.

const (
	// restoreTimeout limits how long a restore waits for a place in Raft's queues.
	restoreTimeout = time.Minute
	// maxLoadAttempts limits how often LoadBackup starts again because of a concurrent entry.
	maxLoadAttempts = 10
)

// ErrOtherCluster is returned by [FSM.RestoreBackup] for a backup of another cluster of nodes, or for one that was
// made before the present cluster was set up. [FSM.LoadBackup] loads the host's data from such a backup.
var ErrOtherCluster = errors.New("the backup belongs to another cluster and cannot be restored into this one; " +
	"if this cluster replaces that one, use LoadBackup (docs/repair/restore.md)")

var (
	errDamaged          = errors.New("raftfsm: the file is damaged, or is not a backup; use another backup")
	errConcurrentWrites = errors.New(
		"raftfsm: the backup was not loaded because of concurrent writes; stop them and try again")
)

// Backup writes a backup of the host's state, the wrapped data keys and the nodes' state. Call it on the leader.
// The backup has a checksum, but no signature. Its keys are wrapped, and the host's part is as the host wrote it.
//
// If a data key is wrapped under a key version that is not enabled, [FSM.LoadBackup] would refuse the backup. Backup
// writes it all the same, and logs a warning. The cluster's status also reports such data keys.
func (f *FSM) Backup(ctx context.Context, w io.Writer) error {
	if err := f.log.Barrier(ctx); err != nil {
		return err
	}
	for number, count := range f.keys.countByVersion() {
		if versionState := f.versionState(number); versionState != fsm.Enabled {
			f.logger.Warn("raftfsm: the backup has data keys that cannot be unwrapped, so LoadBackup would refuse it",
				"key", f.config.Key, "version", number, "state", versionState.String(), "data_keys", count)
		}
	}
	future := f.raft.Snapshot()
	if err := future.Error(); err != nil {
		return err
	}
	meta, content, err := future.Open()
	if err != nil {
		return err
	}
	defer content.Close()
	sum := sha256.New()
	summed := io.MultiWriter(w, sum)
	if err := json.NewEncoder(summed).Encode(meta); err != nil {
		return err
	}
	if _, err := io.Copy(summed, content); err != nil {
		return err
	}
	_, err = w.Write(sum.Sum(nil))
	return err
}

// RestoreBackup replaces the whole state on all servers with a backup. Call it on the leader. The nodes' replicated
// state is rolled back together with the host's. If the rollback discards any of the nodes' log entries, the nodes
// refuse changes until operators restore the cluster. See docs/repair/restore.md.
//
// RestoreBackup also succeeds on blank servers, whose nodes the operators then restore. They cannot start a new cluster
// there, however. For that, restore the cluster first, and then call [FSM.LoadBackup].
//
// A backup is the output of [FSM.Backup], or a snapshot of a [raft.FileSnapshotStore]: its file meta.json followed by
// its file state.bin.
//
// It reads the backup into memory, and changes nothing if the backup is damaged or is not of the present cluster
// ([ErrOtherCluster]). It cannot check that this build of the host understands the host's part; Raft panics if the
// host's Restore fails. Once Raft has begun the restore, ctx does not cancel it. If Raft then returns an error, some
// servers may have restored the backup: repeat the call on the leader before the host accepts writes.
func (f *FSM) RestoreBackup(ctx context.Context, r io.Reader) error {
	b, err := f.readBackup(r)
	if err != nil {
		return err
	}
	backupCluster, err := hostlog.SectionCluster(bytes.NewReader(b.Replica)) // Replica is the nodes' state
	if err != nil {
		return err
	}
	if err := f.keysLock.Acquire(ctx); err != nil {
		return err
	}
	defer f.keysLock.Release()
	if err := f.log.Barrier(ctx); err != nil {
		return err
	}
	ownCluster, err := f.clusterID()
	if err != nil {
		return err
	}
	var noCluster dkek.ClusterID // the ID before a cluster has been set up
	if ownCluster != noCluster && backupCluster != ownCluster {
		if backupCluster == noCluster {
			// %.0w wraps the error without printing its text.
			return fmt.Errorf("raftfsm: the backup is older than the cluster, so restoring it would discard every "+
				"key; load only its data instead (docs/repair/restore.md)%.0w", ErrOtherCluster)
		}
		return ErrOtherCluster
	}
	return f.raft.Restore(&b.meta, bytes.NewReader(b.snapshot), restoreTimeout)
}

// clusterID returns the node's cluster or, if the node has not joined one, the cluster in the log. It may be zero.
func (f *FSM) clusterID() (dkek.ClusterID, error) {
	if id := f.node.Cluster(); id != (dkek.ClusterID{}) {
		return id, nil
	}
	var section bytes.Buffer
	if _, err := f.replica.Snapshot().WriteTo(&section); err != nil {
		return dkek.ClusterID{}, err
	}
	return hostlog.SectionCluster(&section)
}

// LoadBackup replaces the host's state on all servers with that of a backup, and adds the backup's data keys. It
// leaves the nodes' state as it is, so it accepts a backup of a former cluster, and operators need not restore the
// cluster. Call it on the leader, while the host accepts no writes.
//
// It changes nothing if the backup is damaged, if this server's node is not ready, or if the cluster cannot unwrap one
// of the data keys. If that error is [ErrVersionDestroyed], [FSM.LoadBackupWith] can load the rest. The notes on
// formats, memory, ctx, Raft's errors and the host's part in [FSM.RestoreBackup] apply here too.
func (f *FSM) LoadBackup(ctx context.Context, r io.Reader) error {
	_, err := f.LoadBackupWith(ctx, r, LoadOptions{})
	return err
}

// LoadOptions are the options of [FSM.LoadBackupWith].
type LoadOptions struct {
	// SkipDestroyed discards the data keys whose key version the cluster records as destroyed, both in the backup
	// and in the current state. Values under those data keys are loaded, but cannot be opened. A data key that is
	// unusable for any other reason still prevents the load.
	SkipDestroyed bool
}

// LoadBackupWith is like [FSM.LoadBackup], but accepts options. It returns how many of the backup's data keys it has
// skipped.
func (f *FSM) LoadBackupWith(ctx context.Context, r io.Reader, options LoadOptions) (skipped int, err error) {
	b, err := f.readBackup(r)
	if err != nil {
		return 0, err
	}
	if err := f.keysLock.Acquire(ctx); err != nil {
		return 0, err
	}
	defer f.keysLock.Release()
	term := f.raft.CurrentTerm()
	if err := f.log.Barrier(ctx); err != nil {
		return 0, err
	}
	// Every server receives this server's copy of the nodes' state, which may be wrong if its node has stopped.
	if err := f.node.Ready(); err != nil {
		return 0, fmt.Errorf("raftfsm: the backup was not loaded because the node is not ready: %w", err)
	}
	keys, skipped, err := f.mergeDataKeys(ctx, b.DataKeys, options)
	if err != nil {
		return 0, err
	}
	return skipped, f.restoreHostState(b, keys, term)
}

// mergeDataKeys returns the current data keys together with those of a backup, which it rewraps.
func (f *FSM) mergeDataKeys(ctx context.Context, backedUp wrappedKeys, options LoadOptions) (
	keys wrappedKeys, skipped int, err error) {
	keys = f.keys.clone()
	if options.SkipDestroyed {
		maps.DeleteFunc(keys, func(_ keyID, wrapped []byte) bool { return f.isVersionDestroyed(wrapped) })
	}
	for id, wrapped := range backedUp {
		// The data key may have been rewrapped since the backup, and its old version deleted.
		if current := keys[id]; current != nil && f.versionState(versionOf(wrapped)) != fsm.Enabled {
			wrapped = current
		}
		if f.isVersionDestroyed(wrapped) {
			if !options.SkipDestroyed {
				return nil, 0, fmt.Errorf("raftfsm: the backup was not loaded because it has %w; to load it without "+
					"such data keys, set LoadOptions.SkipDestroyed", f.destroyedError(id, wrapped))
			}
			skipped++
			continue
		}
		rewrapped, err := f.sealer.Rewrap(ctx, wrapped)
		if err != nil {
			return nil, 0,
				fmt.Errorf("raftfsm: the backup was not loaded because its data key %x is unusable: %w", id, err)
		}
		keys[id] = rewrapped
	}
	return keys, skipped, nil
}

// restoreHostState makes Raft restore a snapshot that combines the host's part of b, keys, and a copy of the nodes'
// current state. If an entry is appended meanwhile, that copy may be stale, so the attempt is aborted and repeated.
// It fails once Raft's term differs from term. The caller must hold f.keysLock.
func (f *FSM) restoreHostState(b backup, keys wrappedKeys, term uint64) error {
	for attempt := 0; ; attempt++ {
		guard := &indexGuard{raft: f.raft, index: f.raft.LastIndex() + 1} // the barrier appends one entry
		// The barrier waits until all earlier entries are applied. It also runs after the last attempt, because an
		// aborted restore fails the futures of pending entries, and Raft must still apply those entries.
		if err := f.raft.Barrier(restoreTimeout).Error(); err != nil {
			return err
		}
		if attempt == maxLoadAttempts || f.raft.CurrentTerm() != term {
			return errConcurrentWrites
		}
		var header bytes.Buffer
		if err := writeHeader(&header, f.replica.Snapshot(), keys); err != nil {
			return err
		}
		b.meta.Size = int64(header.Len() + len(b.Host))
		err := f.raft.Restore(&b.meta, io.MultiReader(guard, &header, bytes.NewReader(b.Host)), restoreTimeout)
		if !guard.failed.Load() {
			return err
		}
	}
}

// indexGuard is an empty reader that fails unless the log ends at index. Placed before a snapshot, it aborts the
// restore if an entry was appended after LoadBackup copied the nodes' state. Such an entry may have created a key
// that the copy does not contain. Raft reads a snapshot in the goroutine that appends entries, so no entry can come
// between this check and the restore.
type indexGuard struct {
	raft   *raft.Raft
	index  uint64
	failed atomic.Bool // Raft does not wrap the reader's error
}

// Read implements io.Reader.
func (g *indexGuard) Read([]byte) (int, error) {
	if g.raft.LastIndex() != g.index {
		g.failed.Store(true)
		return 0, errConcurrentWrites
	}
	return 0, io.EOF
}

// A backup is the decoded content of a backup file.
type backup struct {
	meta     raft.SnapshotMeta
	snapshot []byte
	Parts    // snapshot, split into its three parts
}

// readBackup reads a backup and verifies its length and checksum. It fails if there is no node to restore it for.
func (f *FSM) readBackup(r io.Reader) (b backup, err error) {
	if f.node == nil {
		return b, errNoNode
	}
	file, err := io.ReadAll(r)
	if err != nil {
		return b, err
	}
	if bytes.HasPrefix(file, []byte(snapshotMagic)) {
		return b, errors.New("raftfsm: the file is a Raft snapshot without its size and checksum; " +
			"prepend its meta.json: cat meta.json state.bin > FILE")
	}

	// Split the file into the metadata, the snapshot and the trailer.
	var meta struct {
		raft.SnapshotMeta
		CRC []byte // only in the meta.json of a raft.FileSnapshotStore
	}
	line, rest, _ := bytes.Cut(file, []byte("\n"))
	if err := json.Unmarshal(line, &meta); err != nil || uint64(meta.Size) > uint64(len(rest)) {
		return b, fmt.Errorf("%w; if it is compressed, unpack it first", errDamaged)
	}
	b.meta = meta.SnapshotMeta
	b.snapshot = rest[:meta.Size]
	trailer := rest[meta.Size:]

	// Verify the checksum. A snapshot from a raft.FileSnapshotStore has a CRC and no trailer, and the output of
	// FSM.Backup has a SHA-256 as its trailer. A legacy backup, which the host wrote before it used this package,
	// has no checksum. Config.SplitSnapshot validates it instead.
	hasMagic := bytes.HasPrefix(b.snapshot, []byte(snapshotMagic))
	isLegacy := len(trailer) == 0 && f.config.SplitSnapshot != nil && !hasMagic
	if meta.CRC != nil {
		crc := crc64.New(crc64.MakeTable(crc64.ECMA))
		crc.Write(b.snapshot)
		if len(trailer) > 0 || !bytes.Equal(meta.CRC, crc.Sum(nil)) {
			return b, errDamaged
		}
	} else if !isLegacy {
		sum := sha256.Sum256(file[:len(file)-len(trailer)])
		if !bytes.Equal(trailer, sum[:]) {
			return b, errDamaged
		}
	}

	var host io.Reader
	if b.Parts, host, err = f.splitSnapshot(bytes.NewReader(b.snapshot)); err != nil {
		return b, fmt.Errorf("%w: %w", errDamaged, err)
	}
	b.Host, err = io.ReadAll(host)
	return b, err
}
