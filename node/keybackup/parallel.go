package keybackup

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// part imports the keys of im.keys, and adds those with a rule to ruled. No request is under way when it returns.
func (im *importer) part(ctx context.Context, ruled map[string]bool) {
	var running []chan outcome // in the order of their keys
	for key := range im.keys.Keys("", "") {
		if len(im.options.Names) > 0 && !slices.Contains(im.options.Names, key.Name) {
			continue
		}
		if im.view.Rule(key.Name).RequiresApproval() {
			ruled[key.Name] = true
		}
		versions := live(im.keys, key)
		if skip := im.options.Skip; skip != nil && len(versions) > 0 {
			versions = slices.DeleteFunc(versions, func(v *fsm.Version) bool { return skip(key, v) })
			if len(versions) == 0 {
				continue
			}
		}
		if running = append(running, im.start(ctx, key, versions)); len(running) >= im.options.Parallel {
			im.add(<-running[0])
			running = running[1:]
		}
		if im.ended {
			break
		}
	}
	for _, done := range running {
		im.add(<-done)
	}
}

// start imports a key with a copy of the importer: in the background, if the options allow that.
func (im *importer) start(ctx context.Context, key *fsm.Key, versions []*fsm.Version) chan outcome {
	own, done := *im, make(chan outcome, 1)
	own.outcome = outcome{versions: len(versions)}
	importKey := own.key
	if im.options.As != "" {
		importKey = own.renamedKey
	}
	run := func() {
		if err := importKey(ctx, key, versions); errors.Is(err, ErrNeedsRule) {
			own.needsRule = err
		} else if err != nil {
			own.fail(key.Name, 0, err)
		}
		done <- own.outcome
	}
	if im.options.Parallel > 1 {
		go run()
	} else {
		run()
	}
	return done
}

// add adds the outcome of a key to that of the import.
func (im *importer) add(key outcome) {
	im.report.Imported += key.report.Imported
	im.report.Here += key.report.Here
	im.report.Notes = append(im.report.Notes, key.report.Notes...)
	im.report.LeftOut = append(im.report.LeftOut, key.report.LeftOut...)
	im.needsRule = cmp.Or(im.needsRule, key.needsRule)
	if im.failure == nil || !im.ended && (key.ended || errors.Is(key.failure, ErrForged)) {
		im.failure = key.failure
	}
	im.ended = im.ended || key.ended
	if im.versions += key.versions; im.options.Progress != nil && !im.ended {
		im.options.Progress(im.versions)
	}
}
