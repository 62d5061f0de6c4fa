package keybackup

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// importPart imports the selected keys of im.keys, and adds the names of those that require approval to hasRule.
// No request is in flight when it returns.
func (im *importer) importPart(ctx context.Context, hasRule map[string]bool) {
	var running []chan outcome // in key order, which makes the report's order deterministic
	for key := range im.keys.Keys("", "") {
		if len(im.options.Names) > 0 && !slices.Contains(im.options.Names, key.Name) {
			continue
		}
		if im.view.Rule(key.Name).RequiresApproval() {
			hasRule[key.Name] = true
		}
		versions := liveVersions(im.keys, key)
		if skip := im.options.Skip; skip != nil && len(versions) > 0 {
			versions = slices.DeleteFunc(versions, func(v *fsm.Version) bool { return skip(key, v) })
			if len(versions) == 0 {
				continue
			}
		}

		running = append(running, im.startImport(ctx, key, versions))
		if len(running) >= im.options.Parallel {
			im.mergeOutcome(<-running[0])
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
func (im *importer) startImport(ctx context.Context, key *fsm.Key, versions []*fsm.Version) chan outcome {
	worker, done := *im, make(chan outcome, 1)
	worker.outcome = outcome{versions: len(versions)}
	importKey := worker.importKey
	if im.options.As != "" {
		importKey = worker.importRenamedKey
	}
	run := func() {
		if err := importKey(ctx, key, versions); errors.Is(err, ErrNeedsRule) {
			worker.ruleErr = err
		} else if err != nil {
			worker.recordFailure(key.Name, 0, err)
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
func (im *importer) mergeOutcome(key outcome) {
	im.report.Imported += key.report.Imported
	im.report.Here += key.report.Here
	im.report.Notes = append(im.report.Notes, key.report.Notes...)
	im.report.LeftOut = append(im.report.LeftOut, key.report.LeftOut...)
	im.ruleErr = cmp.Or(im.ruleErr, key.ruleErr)
	takesPrecedence := key.aborted || errors.Is(key.failure, ErrForged)
	if im.failure == nil || (!im.aborted && takesPrecedence) {
		im.failure = key.failure
	}
	im.aborted = im.aborted || key.aborted
	im.versions += key.versions
	if im.options.Progress != nil && !im.aborted {
		im.options.Progress(im.versions)
	}
}
