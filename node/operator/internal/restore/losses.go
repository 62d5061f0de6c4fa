package restore

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// acceptLosses adds the losses to the review, and ensures that a file remains with the blob of each version that was
// not merged. It returns a [LossError] instead if there are losses that the user has not accepted.
func (c *collector) acceptLosses(ctx context.Context, states []state, result *Result) error {
	losses, versions := c.findLostEntries(result.Merged), &lists{}
	for _, m := range result.Absent {
		losses = append(losses, m.Name+" does not respond, and may have applied changes that no other member has")
	}
	var holders []*source // the states that have the lost versions
	for _, e := range result.Report.Losses() {
		holder := states[max(0, slices.IndexFunc(states, func(s state) bool { return s.view.Digest() == e.Source }))]
		versions.add(listKind{heading: fmt.Sprintf("%s in %s", e.Kind, holder.name)}, e.Subject())
		if !slices.Contains(holders, holder.source) {
			holders = append(holders, holder.source)
		}
	}
	err := c.findSuperseded(ctx, states, func(holder state) {
		for _, version := range findLostVersions(holder.view, states) {
			versions.add(listKind{heading: "no second member confirms the loss of versions in " + holder.name}, version)
			if !slices.Contains(holders, holder.source) {
				holders = append(holders, holder.source)
			}
		}
	})
	if err != nil {
		return err
	}
	for _, line := range versions.lines() {
		losses = append(losses, line.Text)
	}
	if len(losses) > 0 && !c.options.AcceptLoss {
		return &LossError{Losses: losses}
	}
	if err := c.checkLostVersionsAreNamed(versions); err != nil {
		return err
	}

	for _, loss := range losses {
		c.warn(labelLost, "%s", loss)
	}
	for _, s := range holders {
		path, err := c.preserveSource(ctx, s)
		if err != nil {
			return err
		}
		c.warn(labelLost, "%s", hints.For(cause.VersionsOnlyInFile, path))
	}
	return nil
}

// checkLostVersionsAreNamed returns an error if nobody reads the review, and [Options.Lost] omits one of versions. The
// loss of log entries is routine, so a script that accepts it has not decided to give up any key.
func (c *collector) checkLostVersionsAreNamed(versions *lists) error {
	unnamed := map[string]bool{} // not a [lists], which would be shortened
	for _, subjects := range versions.subjects {
		for _, version := range subjects {
			unnamed[version] = true
		}
	}
	for _, version := range c.options.Lost {
		delete(unnamed, version)
	}
	if c.options.Reviewed || len(unnamed) == 0 {
		return nil
	}
	names := strings.Join(slices.Sorted(maps.Keys(unnamed)), ", ")
	return hints.Wrap("review the restore without --yes, or name each of those versions with --lost NAME@N",
		fmt.Errorf("the restore would lose key versions: %s", api.OneLine(names)))
}

// preserveSource returns the path of a file with the content of s that outlasts the restore. A member's state is
// copied next to the cluster file, because the restore replaces its log, and its backups are deleted in time.
func (c *collector) preserveSource(ctx context.Context, s *source) (string, error) {
	if s.sender == "" {
		return s.path, nil
	}
	if c.session.Trust.Path == "" {
		return "", session.Invalidf("%s has key versions that cannot be merged, and must be saved next to the cluster "+
			"file, but that file has no path", s.name)
	}
	path := fmt.Sprintf("%s.unmerged-%.16s.backup", c.session.Trust.Path, s.head.Digest)
	if trust.IsDryRun(ctx) {
		return path, nil
	}
	content, err := os.Open(s.path)
	if err != nil {
		return "", err
	}
	defer content.Close()
	file, err := atomicfile.Create(path, atomicfile.Options{Mode: 0o600})
	if err != nil {
		return "", err
	}
	defer file.Discard()
	if _, err := io.Copy(file, content); err != nil {
		return "", err
	}
	if err := file.Commit(); err != nil {
		return "", err
	}
	return path, atomicfile.SyncDir(filepath.Dir(path))
}

// findLostEntries describes each sign that the cluster had advanced beyond all evidence that counts.
func (c *collector) findLostEntries(merged *fsm.View) (losses []string) {
	cluster, _ := merged.Cluster()
	var reached Position
	for _, s := range c.countingSources() {
		reached = laterOf(reached, s.head.Position)
	}
	for _, r := range c.responses {
		if r.log != nil && r.log.counts {
			reached = laterOf(reached, Position{r.log.head.Incarnation, r.Report.Log.ReplayedTo})
		}
	}

	if incarnation := c.session.Trust.Incarnation(); incarnation > reached.Incarnation {
		losses = append(losses, fmt.Sprintf("the cluster file is from incarnation %d, but the evidence ends in %d",
			incarnation, reached.Incarnation))
	}
	losses = append(losses, findEntriesLostInRollback(c.responses)...)
	for _, r := range c.responses {
		// Without the node's record of its incarnation, assume that its indexes are of the latest one.
		recorded := Position{
			Incarnation: cmp.Or(r.Report.Recorded.Incarnation, reached.Incarnation),
			Index:       max(r.Report.Recorded.Index, r.Report.Log.Index),
		}
		switch {
		case recorded.Incarnation > reached.Incarnation:
			losses = append(losses, fmt.Sprintf("%s has reached incarnation %d, but the evidence ends in %d",
				r.Name, recorded.Incarnation, reached.Incarnation))
		case laterOf(reached, recorded) != reached:
			losses = append(losses, fmt.Sprintf("%s knows of %s after the newest evidence",
				r.Name, words.Count(recorded.Index-reached.Index, "log entry", "log entries")))
		}
		if r.Report.Fenced && recorded.Incarnation == reached.Incarnation {
			losses = append(losses, r.Name+" was given up by a restore whose cluster the evidence does not include")
		}
		if pinned := r.Report.Operators.Number; pinned > cluster.Operators.Number {
			losses = append(losses, fmt.Sprintf("%s has pinned operator set %d, but the signed changes end at set %d, "+
				"so removed operators may return", r.Name, pinned, cluster.Operators.Number))
		}
		if r.Report.BackupError != "" {
			losses = append(losses, fmt.Sprintf("%s cannot read a backup that may be newer: %.300s",
				r.Name, r.Report.BackupError))
		}
	}
	return losses
}
