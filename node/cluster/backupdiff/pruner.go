package backupdiff

import (
	"cmp"
	"context"
	"maps"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
)

// A Pruner decides by their content which expired backups may be deleted. Unlike [fsm.View.Contains], it makes no
// exception for a state that a restore has settled, whose file may have the only copy of a version that was not merged.
//
// The zero value is ready for use. A Pruner serves one directory, and is not safe for concurrent use.
type Pruner struct {
	// Missing describes the live key versions that an older file has, and that the newest backup neither has nor
	// records as destroyed. It covers the latest such file, and is empty if there is none. Deletable updates it.
	Missing string

	results map[string]pruneResult // by file name
}

// A pruneResult is the result of comparing a file with the backup that was the newest at that time.
type pruneResult struct {
	newest      string // the name of that backup
	isRedundant bool   // the file was readable, and had no missing version
	missing     string // see [Pruner.Missing]

	destroyed   []versionID     // the rows of destroyed versions that the newest backup does not have
	destroyedIn map[string]bool // the later files that must record the destruction of this file's live versions
}

// Deletable returns the files in dir that have expired under r, and whose live key versions the newest backup all has
// or records as destroyed. That backup is the last of files, which must be in the order in which they were written.
// A file that cannot be compared is not deletable. Nor is the latest file that records a destruction which the newest
// backup has lost, while an earlier file remains that may have the version live: an import would enable that version.
//
// Comparing reads whole backups. A file that proved redundant is therefore read again only before it is deleted, or
// while a later file has missing versions or destructions. A new backup normally causes three files to be read.
func (p *Pruner) Deletable(
	ctx context.Context, dir string, files []backuppolicy.File, r backuppolicy.Retention,
) (deletable []backuppolicy.File) {
	expired, previous := r.Expired(files), p.results
	p.Missing, p.results = "", map[string]pruneResult{}
	if len(files) == 0 {
		return nil
	}
	newest := files[len(files)-1].Name
	versions := VersionsOfFile(ctx, filepath.Join(dir, newest))
	recordedIn := map[versionID]string{} // the latest file with each destruction that the newest backup has lost
	for _, f := range slices.Backward(files[:len(files)-1]) {
		result, isExpired := previous[f.Name], slices.Contains(expired, f)
		mustBeCurrent := isExpired || !result.isRedundant || p.Missing != "" || len(recordedIn) > 0
		if mustBeCurrent && result.newest != newest {
			path := filepath.Join(dir, f.Name)
			onlyInFile, rows, err := versions.findOnlyIn(ctx, path)
			missing := describeMissing(path, onlyInFile)
			result = pruneResult{newest: newest, isRedundant: err == nil && missing == "", missing: missing}
			if err != nil { // the file proves no destruction, and may have any version live
				rows = missingRows{live: slices.Collect(maps.Keys(recordedIn))}
			}
			result.destroyed, result.destroyedIn = rows.destroyed, map[string]bool{}
			for _, id := range rows.live {
				if name, ok := recordedIn[id]; ok {
					result.destroyedIn[name] = true
				}
			}
		}
		p.Missing, p.results[f.Name] = cmp.Or(p.Missing, result.missing), result
		if isExpired && result.isRedundant {
			deletable = append(deletable, f)
		} else {
			isNeeded := func(later backuppolicy.File) bool { return result.destroyedIn[later.Name] }
			deletable = slices.DeleteFunc(deletable, isNeeded)
		}
		for _, id := range result.destroyed {
			recordedIn[id] = cmp.Or(recordedIn[id], f.Name)
		}
	}
	return deletable
}
