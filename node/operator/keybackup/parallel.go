package keybackup

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// importPart imports the selected keys of im.part, the batch of the backup's keys that is currently in memory. It adds
// the names of those that require approval to keysWithRule.
//
// Up to [Options.Parallel] keys are imported at once. No request is in flight when importPart returns.
func (im *importer) importPart(ctx context.Context, keysWithRule map[string]bool) {
	var running []chan outcome // in key order, which makes the report's order deterministic
	for key := range im.part.Keys("" /* prefix */, "" /* after */) {
		if len(im.options.Names) > 0 && !slices.Contains(im.options.Names, key.Name) {
			continue
		}
		if im.backup.Rule(key.Name).RequiresApproval() {
			keysWithRule[key.Name] = true
		}
		running = append(running, im.startImport(ctx, key, liveVersions(im.part, key)))
		if len(running) >= im.options.Parallel {
			im.mergeOutcome(<-running[0]) // wait for the oldest import before starting another
			running = running[1:]
		}
		if im.aborted {
			break
		}
	}
	for _, done := range running {
		im.mergeOutcome(<-done)
	}
}

// startImport imports a key with a copy of the importer, and returns the channel that receives the outcome. It runs in
// a new goroutine if [Options.Parallel] is above 1.
//
// The copy has its own outcome, so concurrent imports record their results without a lock. A key that is left out
// because the cluster protects it less than the backup did does not count as a failure.
func (im *importer) startImport(ctx context.Context, key *fsm.Key, versions []*fsm.Version) chan outcome {
	worker, done := *im, make(chan outcome, 1)
	worker.outcome = outcome{numProcessed: len(versions)}
	importKey := worker.importKey
	if im.options.As != "" {
		importKey = worker.importRenamedKey
	}
	run := func() {
		err := importKey(ctx, key, versions)
		if errors.Is(err, ErrNeedsRule) || errors.Is(err, ErrNeedsRestriction) {
			worker.skipErr = err
		} else if err != nil {
			worker.recordFailure(key.Name, wholeKey, err)
		}
		done <- worker.outcome
	}
	if im.options.Parallel > 1 {
		go run()
	} else {
		run()
	}
	return done
}

// mergeOutcome adds the outcome of one key to that of the import, and reports progress.
func (im *importer) mergeOutcome(result outcome) {
	im.report.Imported += result.report.Imported
	im.report.Here += result.report.Here // versions that the cluster already had
	im.report.Notes = append(im.report.Notes, result.report.Notes...)
	im.report.LeftOut = append(im.report.LeftOut, result.report.LeftOut...)
	im.skipErr = cmp.Or(im.skipErr, result.skipErr)

	// The import normally returns its first failure. Two kinds of failure replace an earlier one: a failure that aborts
	// the import, and ErrForged, which means that an imported version has the wrong public key and must not be used.
	// Once the import is aborted, its failure no longer changes.
	isSerious := result.aborted || errors.Is(result.failure, ErrForged)
	if im.failure == nil || (!im.aborted && isSerious) {
		im.failure = result.failure
	}
	im.aborted = im.aborted || result.aborted

	im.numProcessed += result.numProcessed
	if im.options.Progress != nil && !im.aborted {
		im.options.Progress(im.numProcessed)
	}
}
