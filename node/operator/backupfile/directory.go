package backupfile

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/system/filescan"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// maxClockSkew is how far the times of two backups may contradict their order in the log before their contents are
// compared.
const maxClockSkew = 10 * time.Minute

const moveHint = "this file may be the newest backup: unpack it if it is compressed or encrypted; " +
	"then specify the backup to use, or move this file out of the directory"

// A Reporter shows messages and progress to the user.
type Reporter interface {
	Infof(format string, args ...any)
	StartProgress(what string) (done func())
}

// A File is a backup in a directory, with its unverified header.
type File struct {
	Path string
	fsm.BackupStatement
}

func (f File) String() string {
	return fmt.Sprintf("%s (cluster %.8s, incarnation %d, index %d, created %s)",
		f.Path, f.Cluster, f.Incarnation, f.Index, words.Time(time.UnixMilli(f.Time)))
}

// hasStateOf reports whether the headers of f and other describe the same snapshot.
func (f File) hasStateOf(other File) bool {
	samePosition := ComparePositions(f.BackupStatement, other.BackupStatement) == 0
	return f.Cluster == other.Cluster && samePosition && f.Hash == other.Hash
}

// mayPrecede reports whether other is a later backup of the same cluster, or may be one of its successor.
func (f File) mayPrecede(other File) bool {
	if f.Cluster == other.Cluster {
		return ComparePositions(f.BackupStatement, other.BackupStatement) < 0
	}
	return f.Time < other.Time
}

// ComparePositions orders two backups of one cluster by their position in its log, which depends on no clock.
// A restore can lower the log index, but raises the incarnation.
func ComparePositions(a, b fsm.BackupStatement) int {
	return cmp.Or(cmp.Compare(a.Incarnation, b.Incarnation), cmp.Compare(a.Index, b.Index))
}

// listBackups reads the headers of the backups in dir. It groups the files by cluster, newest first.
func listBackups(dir string) (files []File, skipped []filescan.Skipped[File]) {
	files, skipped = filescan.ReadDir(dir, filescan.Backup, func(path string, content io.Reader) (File, error) {
		statement, err := readStatement(path, content, new(bytes.Buffer))
		return File{Path: path, BackupStatement: statement}, err
	})
	slices.SortStableFunc(files, byClusterNewestFirst)
	return files, skipped
}

func byClusterNewestFirst(a, b File) int {
	return cmp.Or(bytes.Compare(a.Cluster[:], b.Cluster[:]),
		ComparePositions(b.BackupStatement, a.BackupStatement), cmp.Compare(b.Time, a.Time))
}

// newestPerCluster returns the newest file of each cluster. files must be in the order of listBackups.
func newestPerCluster(files []File) []File {
	return slices.CompactFunc(slices.Clone(files), func(a, b File) bool { return a.Cluster == b.Cluster })
}

// A Query narrows the choice of [SelectNewest]. All its fields are optional.
type Query struct {
	Match          func(File) bool // filters the files; ignored if no file matches, unless MustMatch is set
	MustMatch      bool            // Match selects the backups of one cluster, and no others will do
	Cluster        string          // ID of the cluster to prefer to unrelated ones
	SkipUnfinished bool            // ignore clusters whose newest backup was made during their rebuild
}

// SelectNewest returns the path of the newest backup in the directory at path, and reports its choice to out. If path
// is not a directory, it is returned unchanged. SelectNewest verifies only each cluster's newest backup, and the
// caller must still call [CheckOrigin] on the result.
//
// A restore with --new-cluster creates a successor. It may be only a rehearsal, so its backups are preferred to
// those of the original cluster only if q.Cluster is the successor's ID.
//
// SelectNewest fails rather than return an older backup if the newest is damaged, or if a file that may be a backup has
// no readable header, or if a backup that may be newer is hidden or in a subdirectory. It also fails if the choice is
// ambiguous: several clusters remain, or two copies of one cluster have diverged.
func SelectNewest(ctx context.Context, out Reporter, path string, q Query) (string, error) {
	if !userfile.IsDir(path) {
		return path, nil
	}
	files, outside, err := listMatching(path, q)
	if err != nil {
		return "", hints.Wrap(moveHint, err)
	}

	candidates, failures := map[File]*fsm.BackupSummary{}, map[File]error{}
	for _, newest := range newestPerCluster(files) {
		f, b, err := verifyAnyCopy(ctx, out, files, newest)
		switch {
		case err != nil && ctx.Err() != nil:
			return "", err
		case err != nil:
			failures[newest] = err
		case q.SkipUnfinished && b.State.Rebuilding():
			out.Infof("skipping %v, which was created during a rebuild", f)
		default:
			candidates[f] = b
		}
	}
	choices := currentClusters(candidates, q.Cluster)
	for _, f := range slices.SortedFunc(maps.Keys(failures), byClusterNewestFirst) {
		if choices == nil || q.mayPrefer(f, choices[0]) {
			return "", hints.Wrap(moveHint, failures[f])
		}
		out.Infof("warning: skipping an older backup of another cluster: %v", failures[f])
	}
	if choices == nil {
		return "", hints.Wrap(
			"specify a backup file, or the directory that contains it: subdirectories are not searched",
			fmt.Errorf("%s: is a directory that contains no usable backup", path))
	}
	chosen := choices[0]

	// A backup that is behind in the log but dated later comes from a second copy of the cluster, or from a wrong
	// clock. Only its content shows which.
	diverges := func(f File) bool {
		if f.Cluster != chosen.Cluster || f.hasStateOf(chosen) || f.Time <= chosen.Time+maxClockSkew.Milliseconds() {
			return false
		}
		b, err := Verify(ctx, out.StartProgress, f.Path, f.Path)
		return err != nil || candidates[chosen].DivergesFrom(b)
	}
	if i := slices.IndexFunc(files, diverges); i >= 0 {
		choices = append(choices, files[i])
	}
	if len(choices) > 1 {
		return "", cause.BackupsAmbiguous.New(
			"%s contains backups of several clusters, or of diverged copies of one cluster: %v", path, choices)
	}

	if i := slices.IndexFunc(outside, chosen.mayPrecede); i >= 0 {
		return "", hints.Wrap("specify the backup to use, or move that file next to the others",
			fmt.Errorf("%v is hidden or in a subdirectory, and may be newer than %v", outside[i], chosen))
	}

	cluster, _ := candidates[chosen].State.Cluster() // every verified backup has one
	if slices.ContainsFunc(cluster.RebuiltFrom, func(id dkek.ClusterID) bool { return id.String() == q.Cluster }) {
		return "", hints.Wrap("specify the backup to use",
			fmt.Errorf("%v belongs to a cluster that was created from yours, and may be from a rehearsal", chosen))
	}
	out.Infof("using the backup %v", chosen)
	return chosen.Path, nil
}

// listMatching returns the backups in dir that match q, in the order of listBackups. outside lists the backups that
// must not be chosen but may be newer: hidden ones, and those one level below dir, where a repeated cp -r puts them.
// It fails if a file in dir that may be a backup cannot be read, and names every such file.
func listMatching(dir string, q Query) (files, outside []File, err error) {
	entries, _ := os.ReadDir(dir) // listBackups reports the error
	for _, entry := range entries {
		below, _ := listBackups(filepath.Join(dir, entry.Name())) // none, unless the entry is a directory
		outside = append(outside, newestPerCluster(below)...)
	}
	files, skipped := listBackups(dir)
	for _, s := range skipped {
		switch {
		case s.Class == filescan.Hidden && filepath.Ext(s.Path) == ".new": // a node or a fetcher is still writing it
		case s.Class == filescan.Hidden:
			outside = append(outside, s.Value)
		case err == nil:
			err = s.Err
		default:
			err = fmt.Errorf("%w; %s cannot be read either", err, s.Path)
		}
	}
	if q.Match == nil || (!q.MustMatch && !slices.ContainsFunc(files, q.Match)) {
		return files, outside, err
	}
	files = slices.DeleteFunc(files, func(f File) bool { return !q.Match(f) })
	return files, outside, err
}

// verifyAnyCopy returns the first intact backup among the files that have the same state as newest, such as the
// complete copy of a partial download. If there is none, it returns the reason.
func verifyAnyCopy(ctx context.Context, out Reporter, files []File, newest File) (File, *fsm.BackupSummary, error) {
	var damagedErr error
	for _, f := range files {
		if !f.hasStateOf(newest) {
			continue
		}
		b, err := Verify(ctx, out.StartProgress, f.Path, f.Path)
		if err == nil {
			if damagedErr != nil {
				out.Infof("warning: skipping an unusable copy of the newest backup: %v", damagedErr)
			}
			return f, b, nil
		}
		damagedErr = cmp.Or(damagedErr, err)
	}
	return File{}, nil, damagedErr
}

// mayPrefer reports whether the unusable file f, the newest of its cluster, might be the backup that the caller wants
// rather than chosen, which belongs to another cluster.
func (q Query) mayPrefer(f, chosen File) bool {
	// A later backup may come from a cluster that was rebuilt from the chosen one.
	return f.Time >= chosen.Time || chosen.Cluster.String() != q.Cluster
}

// currentClusters returns the candidates that may be the newest backup. candidates has one file per cluster.
//
// If a candidate has the cluster ID preferred, the result is that candidate and its successors: the candidates that are
// at least as recent, and whose clusters were rebuilt from its cluster. Otherwise it is all candidates. A successor may
// be the real cluster or only a rehearsal, so the user must choose.
func currentClusters(candidates map[File]*fsm.BackupSummary, preferred string) []File {
	files := slices.SortedFunc(maps.Keys(candidates), func(a, b File) int { return cmp.Compare(a.Path, b.Path) })
	for _, f := range files {
		if f.Cluster.String() == preferred {
			successors := slices.DeleteFunc(files, func(other File) bool {
				return other.Time < f.Time || !IsRebuiltFrom(candidates[other], f.Cluster)
			})
			return append(successors, f)
		}
	}
	return files
}

// IsRebuiltFrom reports whether the cluster of b descends from ancestor through one or more rebuilds.
func IsRebuiltFrom(b *fsm.BackupSummary, ancestor dkek.ClusterID) bool {
	cluster, _ := b.State.Cluster() // every verified backup has one
	return slices.Contains(cluster.RebuiltFrom, ancestor)
}
