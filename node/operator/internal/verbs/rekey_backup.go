package verbs

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
)

// This file manages the backup that precedes a rekey, the replacement of the DKEK. Before the former DKEK is retired,
// that backup is compared with a new one, to check that the rekey lost no key.

// addBackup writes a backup to the first unused path among Before, Before.2, Before.3 and so on, unless it first finds
// one that has all keys under the DKEK whose check value is kcv.
func (r *rekeyer) addBackup(ctx context.Context, status api.Status, kcv string) error {
	for n, path := 2, r.Before; ; n, path = n+1, fmt.Sprintf("%s.%d", r.Before, n) {
		if localfile.IsAbsent(path) {
			return r.writeBackup(ctx, path)
		}
		if complete, err := r.hasAllKeys(ctx, path, status, kcv); err != nil {
			return err
		} else if complete {
			return nil
		}
	}
}

func (r *rekeyer) writeBackup(ctx context.Context, path string) error {
	_, err := localfile.WriteBackup(ctx, r.Session, path)
	if err == nil {
		r.Infof("wrote the backup %s: keep it until the former DKEK is retired", path)
	}
	return err
}

// hasAllKeys reports whether the file at path is a backup of this cluster that has every live key version, under the
// DKEK whose check value is kcv.
func (r *rekeyer) hasAllKeys(ctx context.Context, path string, status api.Status, kcv string) (bool, error) {
	index := newBackupIndex()
	b, err := backupfile.Scan(ctx, r.StartProgress, path, index.addKey, index.addVersion)
	if err != nil || b.Cluster.String() != status.Cluster.ID || backupfile.RequiredKCV(b) != kcv {
		return false, ctx.Err() // an unreadable file is not an error, unless the scan was interrupted
	}
	defer r.StartProgress(describe.RouteActivity(api.KeyList))()
	for key, err := range r.Client.Keys(ctx, api.KeyListQuery{Limit: api.MaxPage}) {
		if err != nil || !index.hasLiveVersions(key) {
			return false, err
		}
	}
	return true, nil
}

// backupIndex lists the key versions whose wrapped keys are in a backup.
type backupIndex struct {
	ids map[string]fsm.KeyID // by key name

	// created holds each version's creation time, in Unix milliseconds. A version number can be reused after a
	// restore, so two versions are the same only if their times match too.
	created map[fsm.VersionRef]int64
}

func newBackupIndex() backupIndex {
	return backupIndex{map[string]fsm.KeyID{}, map[fsm.VersionRef]int64{}}
}

// addKey and addVersion are the callbacks for backupfile.Scan.
func (b backupIndex) addKey(k *fsm.Key) { b.ids[k.Name] = k.ID }

func (b backupIndex) addVersion(v *fsm.Version) {
	if v.State.Live() {
		b.created[v.Ref()] = v.FirstCreated()
	}
}

// hasLiveVersions reports whether the backup has every live version of a key.
func (b backupIndex) hasLiveVersions(k api.Key) bool {
	return !slices.ContainsFunc(k.Versions, func(v api.KeyVersion) bool {
		ref := fsm.VersionRef{Key: b.ids[k.Name], N: uint64(v.Number)}
		return !v.Gone() && b.created[ref] != v.CreatedAt.UnixMilli()
	})
}
