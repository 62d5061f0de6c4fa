package escrowfile

import (
	"bytes"
	"fmt"
	"slices"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

// A Preference reports whether [Select] should prefer a file to others. An escrow is one sharing of a DKEK among
// people, with a file for each person, and a directory may contain the files of several escrows.
type Preference func(File) bool

// PreferSharing prefers the files of the escrow whose sharing has this hash.
func PreferSharing(hash string) Preference {
	return func(f File) bool { return f.SharingHash().String() == hash }
}

// PreferDKEK prefers the files of the DKEK with this key check value.
func PreferDKEK(kcv string) Preference { return func(f File) bool { return f.KCV() == kcv } }

// PreferCluster prefers the files that the cluster with this ID has written.
func PreferCluster(id string) Preference { return func(f File) bool { return f.clusterID() == id } }

// PreferHolders prefers the files of escrows in which all these people have a share.
func PreferHolders(people []string) Preference {
	return func(f File) bool {
		return !slices.ContainsFunc(people, func(name string) bool { return !slices.Contains(f.Names(), name) })
	}
}

// PreferEncryptedTo prefers the files that are encrypted to one of keys.
func PreferEncryptedTo(keys []*age.X25519Identity) Preference {
	return func(f File) bool {
		decrypts := func(k *age.X25519Identity) bool { return k.Recipient().String() == f.Person().Recipient }
		return slices.ContainsFunc(keys, decrypts)
	}
}

// PreferencesForBackup returns the preferences for a restore from b. They first prefer the DKEK that can unwrap all
// keys in b, and then an escrow that was completed, or at least is not known to have failed.
func PreferencesForBackup(b *fsm.BackupSummary) []Preference {
	isComplete := func(f File) bool {
		c, recorded := b.State.Ceremony(f.Ceremony)
		return recorded && c.Outcome == fsm.OutcomeSuccess
	}
	mayBeComplete := func(f File) bool { // a backup omits very old ceremonies, and those that started after it
		c, recorded := b.State.Ceremony(f.Ceremony)
		return !recorded || c.Outcome == fsm.OutcomeOpen // still running when the backup was created
	}
	return []Preference{PreferDKEK(backupfile.RequiredKCV(b)), isComplete, mayBeComplete}
}

// Select chooses an escrow file in dir, and reports its choice and any unreadable files through logf. Each preference
// in turn narrows the candidates, but is skipped if no candidate satisfies it. Select returns the newest remaining
// file, or an error if the remaining files belong to unrelated clusters.
func Select(logf func(format string, args ...any), dir string, preferences ...Preference) (File, error) {
	all, skipped := List(dir)
	var unusable []error
	for _, s := range skipped {
		isCopy := func(f File) bool { return bytes.Equal(f.Content, s.Value.Content) }
		if !slices.ContainsFunc(all, isCopy) {
			unusable = append(unusable, s.Err)
		}
	}
	for i, err := range unusable {
		if all != nil || i > 0 { // otherwise it is returned below
			logf("warning: skipping a file that cannot be read but may be the escrow file you need: %v", err)
		}
	}
	if all == nil && unusable != nil {
		err := fmt.Errorf("%s contains no usable escrow file: %w", dir, unusable[0])
		if !hints.Has(err) {
			err = hints.Wrap("make that file usable and repeat the command, or specify another escrow file", err)
		}
		return File{}, err
	} else if all == nil {
		return File{}, hints.Wrap(
			"specify your escrow file, or the directory that contains it: subdirectories are not searched; "+
				plainFileHint,
			fmt.Errorf("%s: is a directory that contains no escrow file", dir))
	}
	files := slices.Clone(all)
	for _, prefers := range preferences {
		if slices.ContainsFunc(files, prefers) {
			files = slices.DeleteFunc(files, func(f File) bool { return !prefers(f) })
		}
	}
	// List sorts the newest file first, so files[0] is the choice.
	related := relatedClusters(all, files[0].clusterID())
	if i := slices.IndexFunc(files, func(f File) bool { return !related[f.clusterID()] }); i >= 0 {
		return File{}, cause.EscrowsAmbiguous.New("%s has escrow files of several clusters, such as %v and %v",
			dir, files[0], files[i])
	}
	logf("using the escrow file %v", files[0])
	return files[0], nil
}

func (f File) clusterID() string { return f.Sharing.Plan.Cluster.String() }

// relatedClusters returns ids together with the IDs of all clusters that files connect to them through a common DKEK,
// directly or indirectly. A new cluster has another ID but the same DKEK, and a rekey does the opposite, so the
// connections span any sequence of both.
func relatedClusters(files []File, ids ...string) map[string]bool {
	clusters, dkeks := map[string]bool{}, map[string]bool{}
	for _, id := range ids {
		clusters[id] = true
	}
	for previousSize := 0; previousSize < len(clusters)+len(dkeks); { // until neither set grows
		previousSize = len(clusters) + len(dkeks)
		for _, f := range files {
			if clusters[f.clusterID()] || dkeks[f.KCV()] {
				clusters[f.clusterID()], dkeks[f.KCV()] = true, true
			}
		}
	}
	return clusters
}
