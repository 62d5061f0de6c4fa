package missing

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/backuppolicy"
)

// A Pruner decides by their content which expired backups may be deleted. A later backup does not always contain an
// earlier one: a node that is reverted to a disk image reuses the same log indexes, names and version numbers.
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
}

// Deletable returns the files in dir that have expired under r, and whose live key versions the newest backup all has
// or records as destroyed. That backup is the last of files, which must be in the order in which they were written.
// A file that cannot be compared is not deletable.
//
// Comparing reads whole backups. A file that proved redundant is therefore read again only before it is deleted, or
// while a later file has missing versions. A new backup normally causes three files to be read.
func (p *Pruner) Deletable(
	ctx context.Context, dir string, files []backuppolicy.File, r backuppolicy.Retention,
) (deletable []backuppolicy.File) {
	expired, previous := r.Expired(files), p.results
	p.Missing, p.results = "", map[string]pruneResult{}
	if len(files) == 0 {
		return nil
	}
	newest := files[len(files)-1].Name
	state := State{}.withKeys(scannerOf(ctx, filepath.Join(dir, newest)))
	for _, f := range slices.Backward(files[:len(files)-1]) {
		result, isExpired := previous[f.Name], slices.Contains(expired, f)
		mustBeCurrent := isExpired || !result.isRedundant || p.Missing != ""
		if mustBeCurrent && result.newest != newest {
			missing, err := state.describeVersionsOnlyIn(ctx, filepath.Join(dir, f.Name))
			result = pruneResult{newest: newest, isRedundant: err == nil && missing == "", missing: missing}
		}
		p.Missing, p.results[f.Name] = cmp.Or(p.Missing, result.missing), result
		if isExpired && result.isRedundant {
			deletable = append(deletable, f)
		}
	}
	return deletable
}

// describeVersionsOnlyIn describes the live versions that the backup at path has and s does not. It returns "" if
// there are none. It uses only the keys of s.
func (s State) describeVersionsOnlyIn(ctx context.Context, path string) (string, error) {
	if hasAll, err := s.hasVersionsOf(ctx, path); hasAll || err != nil {
		return "", err
	}
	// The state may have the others in new rows, because they were imported or adopted.
	keys, err := s.newKeyComparison()
	if err != nil {
		return "", err
	}
	if _, err := scanBackup(ctx, path, keys.addKey, keys.addVersion); err != nil || keys.missing == nil {
		return "", err
	}
	return describeMissing(path, keys.missing), nil
}

// hasVersionsOf reports whether s has the row of each live version in the backup at path, with the same key material.
// It requires a small fraction of the memory of a [keyComparison].
func (s State) hasVersionsOf(ctx context.Context, path string) (hasAll bool, err error) {
	rows, err := s.rows()
	if err != nil {
		return false, err
	}
	hasAll = true
	_, err = scanBackup(ctx, path, func(*fsm.Key) {}, func(v *fsm.Version) {
		hasAll = hasAll && (!v.State.Live() || rows[rowID(v)])
	})
	return hasAll, err
}
