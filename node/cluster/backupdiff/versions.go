package backupdiff

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Versions are the key versions of a state, including the destroyed ones.
type Versions struct {
	rows  func() (map[versionID]bool, error) // the [rowID] of each version
	index func() (*versionIndex, error)      // needs several times the memory of rows
}

// VersionsOfFile returns the versions of the backup at path, which is read only when they are needed.
func VersionsOfFile(ctx context.Context, path string) Versions {
	return Versions{
		rows: sync.OnceValues(func() (map[versionID]bool, error) {
			rows := map[versionID]bool{}
			_, err := scanFile(ctx, path, func(*fsm.Key) {}, func(v *fsm.Version) { rows[rowID(v)] = true })
			return rows, err
		}),
		index: sync.OnceValues(func() (*versionIndex, error) {
			index := newVersionIndex()
			_, err := scanFile(ctx, path, index.addKey, index.addVersion)
			return index, err
		}),
	}
}

// ReadVersions returns the versions and the summary of a backup that can be read only once, such as a download.
func ReadVersions(backup io.Reader) (Versions, *fsm.BackupSummary, error) {
	index, rows := newVersionIndex(), map[versionID]bool{}
	summary, err := fsm.ScanBackup(backup, index.addKey, func(v *fsm.Version) {
		index.addVersion(v)
		rows[rowID(v)] = true
	})
	return Versions{
		rows:  func() (map[versionID]bool, error) { return rows, nil },
		index: func() (*versionIndex, error) { return index, nil },
	}, summary, err
}

// A Finding describes the live key versions that a file has, and a state does not.
type Finding struct {
	Path string
	Text string // one line, which names the file
}

// FindMissing describes the live versions of files that are not among vs, and returns an error for each file that it
// cannot compare. Each version is attributed to the first file that has it under kcv, the state's DKEK, or else to the
// first that has it at all.
func (vs Versions) FindMissing(ctx context.Context, files []File, kcv dkek.KCV) (findings []Finding, errs []error) {
	reported := map[versionID]bool{}
	report := func(path string, versions []missingVersion, suffix string) {
		versions = slices.DeleteFunc(versions, func(v missingVersion) bool {
			return slices.ContainsFunc(v.ids, func(id versionID) bool { return reported[id] })
		})
		for _, v := range versions {
			reported[v.ids[0]] = true
		}
		if len(versions) > 0 {
			findings = append(findings, Finding{path, describeMissing(path, versions) + suffix})
		}
	}

	underOtherDKEK := make([][]missingVersion, len(files))
	for i, file := range files {
		versions, _, err := vs.findOnlyIn(ctx, file.Path)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", file.Path, err))
		}
		var importable []missingVersion
		for _, v := range versions {
			if v.kcv == kcv || v.formerKCV == kcv {
				importable = append(importable, v)
			} else {
				underOtherDKEK[i] = append(underOtherDKEK[i], v)
			}
		}
		report(file.Path, importable, "" /* suffix */)
	}
	for i, versions := range underOtherDKEK {
		if len(versions) > 0 {
			report(files[i].Path, versions, fmt.Sprintf(", wrapped under the DKEK %v: "+
				"keep that file and the escrow files of that DKEK", versions[0].kcv))
		}
	}
	return findings, errs
}

// A missingVersion is a live version that only a file has.
type missingVersion struct {
	key            string
	number         uint64
	ids            []versionID // see [versionIDs]
	kcv, formerKCV dkek.KCV    // the DKEKs under which the file has it

	// A device stores none of these, so whoever adopts the version from one has to know them.
	state                 fsm.VersionState
	isRestricted, hasRule bool
}

// findOnlyIn returns the live versions of the backup at path that are not among vs, sorted by name and number,
// and the rows that only the backup has.
func (vs Versions) findOnlyIn(ctx context.Context, path string) ([]missingVersion, missingRows, error) {
	rows, err := vs.findRowsOnlyIn(ctx, path)
	if len(rows.live) == 0 || err != nil {
		return nil, rows, err
	}
	// The state may have the others in new rows, because they were imported or adopted.
	index, err := vs.index()
	if err != nil {
		return nil, rows, err
	}
	type keySummary struct {
		name         string
		isRestricted bool
	}
	var missing []missingVersion
	keys := map[fsm.KeyID]keySummary{}
	addKey := func(key *fsm.Key) { keys[key.ID] = keySummary{key.Name, len(key.Policy.Clients) > 0} }
	summary, err := scanFile(ctx, path, addKey, func(v *fsm.Version) {
		key, hasKey := keys[v.Key]
		if !hasKey || !v.State.Live() || index.has(key.name, v) {
			return
		}
		found := missingVersion{
			key: key.name, number: v.N, ids: versionIDs(key.name, v), kcv: v.Material.KCV, formerKCV: v.Material.KCV,
			state: v.State, isRestricted: key.isRestricted,
		}
		if v.Former != nil {
			found.formerKCV = v.Former.KCV
		}
		missing = append(missing, found)
	})
	if err != nil {
		return nil, rows, err
	}
	for i, v := range missing {
		missing[i].hasRule = summary.State.Rule(v.key).RequiresApproval()
	}
	slices.SortFunc(missing, func(a, b missingVersion) int {
		return cmp.Or(cmp.Compare(a.key, b.key), cmp.Compare(a.number, b.number))
	})
	return missing, rows, nil
}

// missingRows has the [rowID] of each version that a file has, and a state does not.
type missingRows struct{ live, destroyed []versionID }

// findRowsOnlyIn returns the rows of the backup at path that vs does not have with the same key material.
func (vs Versions) findRowsOnlyIn(ctx context.Context, path string) (missing missingRows, err error) {
	rows, err := vs.rows()
	if err != nil {
		return missing, err
	}
	_, err = scanFile(ctx, path, func(*fsm.Key) {}, func(v *fsm.Version) {
		switch id := rowID(v); {
		case rows[id]:
		case v.State.Live():
			missing.live = append(missing.live, id)
		default:
			missing.destroyed = append(missing.destroyed, id)
		}
	})
	return missing, err
}

// String returns NAME@NUMBER, and what limited the use of the version.
func (v missingVersion) String() string {
	name, limits := fmt.Sprintf("%s@%d", v.key, v.number), []string(nil)
	if v.state != fsm.Enabled {
		limits = append(limits, v.state.String())
	}
	if v.isRestricted {
		limits = append(limits, "restricted to specific clients")
	}
	if v.hasRule {
		limits = append(limits, "with an approval rule")
	}
	if limits == nil {
		return name
	}
	return name + " [" + strings.Join(limits, ", ") + "]"
}

// describeMissing returns a clause that names the first of versions and their file, or "" if there are none.
func describeMissing(path string, versions []missingVersion) string {
	const maxNames = 10
	if len(versions) == 0 {
		return ""
	}
	var names []string
	for _, v := range versions[:min(len(versions), maxNames)] {
		names = append(names, v.String())
	}
	if len(versions) > maxNames {
		names = append(names, "...")
	}
	return api.OneLine(fmt.Sprintf("%s missing (%s), according to %s",
		words.Count(len(versions), "key version is", "key versions are"), strings.Join(names, ", "), path))
}
