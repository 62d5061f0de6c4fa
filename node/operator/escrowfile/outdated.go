package escrowfile

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

// OutdatedWarning returns a warning if local files show that f has been superseded, and "" otherwise. It examines the
// escrow files and backups in f's directory, and the backups in dirs. successor is the ID of the cluster that was
// rebuilt from f's cluster, or "" if none is known.
//
// An escrow is one sharing of a DKEK among people, with a file for each person. The warning reports the first of
// these findings: an escrow file of a newer DKEK, a backup of a newer DKEK, a newer escrow of the same DKEK, a rebuild.
func (f File) OutdatedWarning(
	ctx context.Context, progress backupfile.ProgressFunc, successor string, dirs ...string,
) string {
	const newerDKEK = "%s is outdated: %s is for the newer DKEK %s; check your escrow file for that DKEK, " +
		"and keep the outdated file for the backups that need it"
	files, _ := List(filepath.Dir(f.Path))
	// The directory may contain files of other clusters. Only those connected to f's by rebuilds are related.
	related := relatedClusters(append(files, f), f.clusterID(), successor)
	// A rehearsal is another cluster with a DKEK that is no newer than f's. Its files are to be deleted.
	mayBeRehearsal := func(cluster, kcv string) bool {
		isKnown := func(o File) bool { return o.Time <= f.Time && o.KCV() == kcv }
		return cluster != f.clusterID() && cluster != successor && (isKnown(f) || slices.ContainsFunc(files, isKnown))
	}
	newest := f
	for _, other := range files {
		// Among the files of one escrow, which have the same time, prefer that of f's person.
		isNewer := other.Time > newest.Time || (other.Time == newest.Time && other.PersonName == f.PersonName)
		if isNewer && related[other.clusterID()] && !mayBeRehearsal(other.clusterID(), other.KCV()) {
			newest = other
		}
	}
	if newest.KCV() != f.KCV() {
		return fmt.Sprintf(newerDKEK, f.Path, newest.Path, newest.KCV())
	}

	for _, dir := range slices.Compact(append(dirs, filepath.Dir(f.Path))) {
		for path, b := range backupfile.NewestCreatedAfter(ctx, progress, dir, f.Time) {
			isRelated := related[b.Cluster.String()] || backupfile.IsRebuiltFrom(b, f.Sharing.Plan.Cluster)
			proven, hasDKEK := b.State.ProvenSharing()
			// During a rekey, a backup records the new DKEK, but requires the former one until the keys have been
			// rewrapped. Such a backup supersedes the files of neither DKEK.
			isSuperseded := hasDKEK && proven.KCV.String() != f.KCV() && backupfile.RequiredKCV(b) != f.KCV()
			if isRelated && isSuperseded && !mayBeRehearsal(b.Cluster.String(), proven.KCV.String()) {
				return fmt.Sprintf(newerDKEK, f.Path, path, proven.KCV)
			}
		}
	}

	if newest.SharingHash() != f.SharingHash() {
		return fmt.Sprintf("%v belongs to a newer set of escrow files for the same DKEK; %s remains valid, "+
			"but files from different sets cannot be combined, "+
			"so everyone must use the same set in a recovery", newest, f.Path)
	} else if successor != "" {
		return fmt.Sprintf("%s may be outdated: your cluster files show that its cluster was rebuilt; %s", f.Path,
			hints.For(cause.EscrowMayBeOutdated))
	}
	return ""
}
