package verbs

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Retire holds the options of the reshare that completes a rekey by erasing the shares of the former DKEK.
type Retire struct {
	Before            string   // the path of a backup from before the rekey
	After             string   // the path of a backup from after the rekey, which is written if it does not exist
	WithoutComparison bool     // set instead of Before, for example if that backup is lost
	Holders           []string // the holders of the new shares
	Threshold         int
	Terms             api.CeremonyTerms
}

// retirer checks a [Retire].
type retirer struct {
	Retire
	*Verbs
}

// RetireDKEK opens the reshare that retires the former DKEK. Backups under that DKEK can then no longer be restored, so
// it first compares two backups to check that the rekey lost no key. It prompts about key versions that were destroyed
// since the backup p.Before, because the plan's review could not list them.
//
// If the former DKEK is already retired, it repeats the reshare, for a holder that missed the retirement.
func (v *Verbs) RetireDKEK(ctx context.Context, p Retire) (none api.Ceremony, err error) {
	r := retirer{p, v}
	var status api.DKEK
	response, err := r.Client.Do(r.WithTrace(ctx), api.DKEKStatus, nil, &status)
	switch rekey := status.Rekey; {
	case err != nil:
		return none, err
	case response.StateAge != 0 && (rekey == nil || rekey.Step == api.RekeyDone):
		// A non-zero StateAge means that the read was not linearisable. The node shows nothing to retire, but may
		// have missed a recent rekey.
		return none, retry.StaleReadError()
	case rekey == nil:
		return none, session.NewBlocked(session.GuardOrder, hints.For(cause.NoFormerDKEK),
			errors.New("there is no former DKEK to retire"))
	case rekey.Step != api.RekeyRetire && rekey.Step != api.RekeyDone:
		return none, session.NewBlocked(session.GuardOrder, hints.For(cause.FormerDKEKNeeded),
			fmt.Errorf("the former DKEK is still needed: the rekey is at step %d, %s", rekey.Number, rekey.Step))
	case len(rekey.Ceremonies) > 0:
		if err := r.checkOwnCeremony(ctx, rekey.Ceremonies[0]); err != nil {
			return none, err
		}
	}
	cluster, err := r.RekeyStatus(ctx)
	if err != nil {
		return none, err
	}
	if err := safety.CheckFetchersBeforeRetirement(cluster); err != nil {
		return none, &session.Blocked{Guard: session.GuardBackup, Err: err}
	}
	if err := r.compareBackups(ctx, status); err != nil {
		return none, err
	}
	return r.reshare(ctx, api.ReshareRequest{
		Retire: status.Rekey.FormerKCV, Holders: r.Holders, Threshold: r.Threshold, CeremonyTerms: r.Terms,
	})
}

// checkOwnCeremony returns an error unless the open retirement with this ID is an earlier attempt at the same step. The
// plan's approvers would never sign any other.
func (r retirer) checkOwnCeremony(ctx context.Context, id string) error {
	c, err := r.Client.CeremonyShow(r.WithTrace(ctx), api.CeremonyQuery{ID: id})
	if err != nil || r.Approver.MayReuseCeremony(c.Reason) {
		return err
	}
	return session.NewBlocked(session.GuardOrder, hints.For(cause.CeremonyMustEnd, c.ID),
		errors.New("another ceremony that retires the former DKEK is open"))
}

// compareBackups returns an error unless the backup r.After requires only the new DKEK, and has every key version of
// r.Before that was not destroyed since. It writes r.After if that file does not exist.
func (r retirer) compareBackups(ctx context.Context, status api.DKEK) error {
	var oldVersions backupVersions // stays empty without a comparison, so nothing is missing
	if !r.WithoutComparison {
		before, err := oldVersions.read(ctx, r.Verbs, r.Before)
		if err != nil {
			return err
		}
		if kcv := backupfile.RequiredKCV(before); kcv != status.Rekey.FormerKCV {
			return session.NewBlocked(session.GuardBackup,
				"replace that file with a backup from before the rekey, or pass --no-compare if you have none",
				fmt.Errorf("backup %s was taken under DKEK %s, not under the former DKEK %s",
					r.Before, cmp.Or(kcv, "none"), status.Rekey.FormerKCV))
		}
	}

	// Find or write the new backup, and check that no key in it depends on the former DKEK.
	if localfile.IsAbsent(r.After) {
		if _, err := localfile.WriteBackup(ctx, r.Session, r.After); err != nil {
			return err
		}
		r.Infof("wrote the backup %s", r.After)
	} else {
		r.Infof("reusing the existing backup %s; it does not contain keys created after it was written", r.After)
	}
	var newVersions backupVersions
	after, err := newVersions.read(ctx, r.Verbs, r.After)
	if err != nil {
		return err
	}
	// The backup must postdate both the rewrap, which wraps every key under the new DKEK, and the step that drops the
	// old wrapped keys. NotRewrapped counts the versions that await the rewrap, and FormerBlobs those that are still
	// wrapped under both DKEKs.
	counts := after.State.RekeyCounts()
	hasFormerWrappedKeys := counts.NotRewrapped+counts.FormerBlobs > 0
	if backupfile.RequiredKCV(after) != status.KCV || after.State.RewrapDue() || hasFormerWrappedKeys {
		return session.NewBlocked(session.GuardBackup, "move that file away, and run this command again",
			fmt.Errorf("backup %s is too old: it was taken before the rekey deleted the old wrapped keys", r.After))
	}
	return r.compareVersions(ctx, oldVersions, newVersions)
}

// compareVersions returns an error if a key version of r.Before is missing or changed in r.After. It also reports the
// versions that were destroyed between the two backups, because the retirement makes them unrecoverable.
func (r retirer) compareVersions(ctx context.Context, oldVersions, newVersions backupVersions) error {
	missing, destroyed := oldVersions.missingFrom(newVersions)
	if missing != nil {
		return session.NewBlocked(session.GuardComparison,
			"nothing was erased; find the cause first (see docs/tasks/rekey.md#if-a-rekey-stops). "+
				"If the difference is expected because you restored an earlier backup, pass --no-compare",
			fmt.Errorf("%s in the new backup, compared with %s: %s",
				words.Count(len(missing), "key version is missing or changed", "key versions are missing or changed"),
				r.Before, wire.JoinTruncated(missing)))
	}
	if destroyed != nil {
		text := fmt.Sprintf("%s, and will become unrecoverable: %s",
			words.Count(len(destroyed), "key version in "+r.Before+" has since been destroyed",
				"key versions in "+r.Before+" have since been destroyed"),
			wire.JoinTruncated(destroyed))
		r.Warnf("%s", text) // a caller who confirms in advance does not see the prompt
		if err := r.AskToConfirm(ctx, session.TopicDestroyedKeys, text); err != nil {
			return err
		}
	}
	if !r.WithoutComparison {
		r.Infof("verified that %s has every key version of %s that was not destroyed, and needs only the new DKEK",
			r.After, r.Before)
	}
	return nil
}

// backupVersions identifies the key versions in a backup, independently of the DKEK under which they are wrapped.
type backupVersions struct {
	names   map[fsm.KeyID]string
	digests map[fsm.VersionRef]dkek.Hash // hash of a version's public key and check value; zero if it is destroyed
}

// read fills versions from the backup at path, and checks the backup's origin against the cluster file.
func (versions *backupVersions) read(ctx context.Context, v *Verbs, path string) (*fsm.BackupSummary, error) {
	versions.names, versions.digests = map[fsm.KeyID]string{}, map[fsm.VersionRef]dkek.Hash{}
	addKey := func(k *fsm.Key) { versions.names[k.ID] = k.Name }
	b, err := backupfile.Scan(ctx, v.StartProgress, path, addKey, func(version *fsm.Version) {
		var digest dkek.Hash
		if version.State.Live() {
			digest = sha256.Sum256(slices.Concat(version.Material.Public, version.Material.Check))
		}
		versions.digests[version.Ref()] = digest
	})
	if err != nil {
		return nil, err
	}
	if _, err := backupfile.CheckOrigin(b, v.Trust.File); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return b, nil
}

// missingFrom compares the live versions with a later backup. It returns those that are absent or changed there, and
// those that are recorded there as destroyed, as sorted lists of NAME@VERSION.
func (versions *backupVersions) missingFrom(later backupVersions) (missing, destroyed []string) {
	for ref, digest := range versions.digests {
		laterDigest, found := later.digests[ref]
		wasDestroyed := digest == dkek.Hash{}
		kept := laterDigest == digest && later.names[ref.Key] == versions.names[ref.Key]
		if wasDestroyed || kept {
			continue
		}
		name := fmt.Sprintf("%s@%d", versions.names[ref.Key], ref.N)
		if found && laterDigest == (dkek.Hash{}) {
			destroyed = append(destroyed, name)
		} else {
			missing = append(missing, name)
		}
	}
	slices.Sort(missing)
	slices.Sort(destroyed)
	return missing, destroyed
}
