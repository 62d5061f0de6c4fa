package verbs

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// This file manages the backup that precedes a rekey, the replacement of the DKEK. A rekey has five steps:
//
//  1. Deal: create the shares of a new DKEK. Afterwards the old one is called the former DKEK.
//  2. Rewrap: wrap the keys under the new DKEK.
//  3. Refill: provision the devices with the new DKEK.
//  4. Drop: discard the keys that are wrapped under the former DKEK.
//  5. Retire: erase the shares of the former DKEK. This step compares the backup with a new one, to check that the
//     rekey lost no key.
//
// The cluster reports the step api.RekeyDone when no rekey is in progress.
//
// Rekey.Before, the flag --before, is the path of the backup. It also shows what the operator wants: a path requests
// a new rekey, whereas an empty Before only continues the one in progress.

// isResuming reports whether the caller is repeating the call that started the cluster's latest rekey, so that r.Before
// does not request a new one. The caller states this with r.Resume. As evidence, r.Before must be this cluster's
// backup under the former DKEK, which is identified by its key check value (KCV).
func (r *rekeyer) isResuming(ctx context.Context, st api.Status) bool {
	if !r.Resume || st.DKEK.Rekey.FormerKCV == "" {
		return false
	}
	b, err := backupfile.Verify(ctx, r.StartProgress, r.Before, r.Before) // the path is also the name for errors
	return err == nil && b.Cluster.String() == st.Cluster.ID && backupfile.RequiredKCV(b) == st.DKEK.Rekey.FormerKCV
}

// checkPreviousRekey prevents the operator from mistaking an earlier rekey for a new one. If r.Before requests a new
// rekey while an earlier one is past its deal and unfinished, it either warns that the command continues that rekey, or
// returns an error if the command cannot.
func (r *rekeyer) checkPreviousRekey(ctx context.Context, rekey *api.Rekey) error {
	notBegunErr := fmt.Errorf("no new rekey was started: the previous rekey is still at step %d of 5, %s",
		rekey.Number, rekey.Step)
	const retire = "to replace the DKEK again, first retire the former one (nodectl dkek reshare --retire), " +
		"then pass a new file name to --before"
	switch {
	case rekey.Step == api.RekeyDone && r.Before == "":
		r.Infof("no rekey is in progress; to start one, run nodectl dkek rekey --before FILE")
		r.warnOfFailedDeal(ctx)
	case rekey.Step == api.RekeyDone, rekey.Step == api.RekeyDeal: // no earlier rekey conflicts with the request
	case rekey.Step == api.RekeyRetire && r.Before != "":
		return session.NewBlocked(session.GuardOrder, retire, notBegunErr)
	case rekey.Step == api.RekeyRetire:
		r.Warnf("%v; %s", notBegunErr, retire)
	case r.Before == "": // the caller only wants to continue the rekey
	case rekey.Step != api.RekeyRewrap && localfile.IsAbsent(r.Before):
		// After the rewrap, it is too late to write a backup under the former DKEK.
		return session.NewBlocked(session.GuardOrder,
			"run nodectl dkek rekey without --before to resume the previous rekey", notBegunErr)
	default:
		r.Warnf("%v; resuming that rekey. "+
			"If its new DKEK may have been stolen, run another rekey afterwards", notBegunErr)
	}
	return nil
}

// ensureInitialBackup writes the backup r.Before ahead of the deal. An existing file is reused if it has all current
// keys. If it does not, that is an error, unless r.addsBackups requests a further backup beside that file.
func (r *rekeyer) ensureInitialBackup(ctx context.Context, status api.Status) error {
	if localfile.IsAbsent(r.Before) || r.addsBackups {
		return r.addBackup(ctx, status, status.DKEK.KCV)
	}
	complete, err := r.hasAllKeys(ctx, r.Before, status, status.DKEK.KCV)
	if err != nil {
		return err
	}
	if !complete {
		return session.NewBlocked(session.GuardBackup, "to start a rekey, pass a new file name to --before",
			fmt.Errorf("%s already exists, and is not a backup of the current keys and DKEK", r.Before))
	}
	r.Infof("reusing the backup %s, which contains all current keys", r.Before)
	return nil
}

// backUpNewKeys writes an additional backup ahead of the rewrap, if keys were created while the deal was pending. It
// never overwrites a file. Without r.Before, it only prints a reminder.
func (r *rekeyer) backUpNewKeys(ctx context.Context, status api.Status) error {
	if r.Before == "" {
		r.Infof("if keys were created after the backup that was taken for this rekey, " +
			"run nodectl cluster backup again before step 3, which reprovisions the devices")
		return nil
	}
	return r.addBackup(ctx, status, status.DKEK.Rekey.FormerKCV)
}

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
