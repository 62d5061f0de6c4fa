package restore

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// The labels of the review's lines. labelOrder is the order in which the lines are shown.
const (
	labelGivenUp     = "given up"
	labelBase        = "base"
	labelMerged      = "merged"
	labelLost        = "lost"
	labelDeletions   = "deletions"
	labelOperators   = "operators"
	labelShares      = "DKEK shares"
	labelIgnored     = "ignored"
	labelEvidence    = "evidence"
	labelUnconfirmed = "unconfirmed"
)

var labelOrder = []string{
	labelGivenUp, labelBase, labelMerged, labelLost, labelDeletions, labelOperators, labelShares, labelIgnored,
	labelEvidence, labelUnconfirmed,
}

// Review returns the lines that an operator must read before approving the restore. They begin with the members that
// are given up, and end with what only the signer of the base vouches for.
func (r *Result) Review() []review.Line { return slices.Clone(r.lines) }

func (c *collector) note(label, format string, args ...any) {
	c.addLines(label, review.Line{Text: fmt.Sprintf(format, args...)})
}

func (c *collector) warn(label, format string, args ...any) {
	c.addLines(label, review.Line{Text: fmt.Sprintf(format, args...), Warning: true})
}

func (c *collector) addLines(label string, lines ...review.Line) {
	for _, line := range lines {
		line.Text = api.OneLine(line.Text) // it may quote a forged state
		if !line.Detail {
			line.Label = label
		}
		c.lines[label] = append(c.lines[label], line)
	}
}

func (c *collector) orderedLines() (lines []review.Line) {
	for _, label := range labelOrder {
		lines = append(lines, c.lines[label]...)
	}
	return lines
}

// reportMerge describes the states and the effects of merging them. The base is the first state.
func (c *collector) reportMerge(states []state, report *fsm.MergeReport) {
	c.note(labelBase, "%v", states[0].source)
	for _, s := range c.sources {
		if s.isTrusted {
			c.warn(labelEvidence, "%v counts because you trust it", s)
		}
	}
	for _, s := range states[1:] {
		c.warn(labelMerged, "%v, which the base does not contain", s.source)
	}

	effects := &lists{}
	for _, e := range report.Effects {
		kind, subject := listKind{heading: string(e.Kind)}, e.Subject()
		switch {
		case e.Kind.IsLoss():
			continue // see [collector.acceptLosses]
		case e.Reinstated:
			kind = listKind{heading: "reinstated in spite of " + string(e.Kind), grantsAccess: true}
		case e.Reinstatable:
			kind.heading += ", unless you add --reinstate NAME"
		}
		switch e.Kind {
		case fsm.MergeOperatorsChanged, fsm.MergeOperatorsForked, fsm.MergeRuleChanged:
			kind.grantsAccess = true
		case fsm.MergeClientNarrowed: // it can also get other issuer keys or limits
			kind.grantsAccess = true
		}
		if e.Detail != "" {
			subject += " (" + e.Detail + ")"
		}
		effects.add(kind, subject)
	}
	if len(states) == 1 && len(effects.kinds) > 0 {
		c.note(labelMerged, "changes that are later than the base")
	}
	c.addLines(labelMerged, effects.lines()...)
}

// reportPendingDeletions names the versions that will be destroyed, because a lost entry may have cancelled that.
func (c *collector) reportPendingDeletions(merged *fsm.View) {
	var names []string
	for version := range merged.PendingVersions() {
		if key, ok := merged.KeyByID(version.Key); ok {
			names = append(names, fmt.Sprintf("%s@%d", key.Name, version.N))
		}
	}
	if len(names) > 0 {
		c.warn(labelDeletions, "%s, a new waiting period ends in the destruction of %s",
			hints.For(cause.DeletionsResume), countAndList(names, "key version"))
	}
}

// reportOperators names the restored operators if they are not those of the cluster file.
func (c *collector) reportOperators(merged *fsm.View) {
	cluster, _ := merged.Cluster()
	if set := cluster.Operators; set.Number != c.pinnedOperators.Number {
		c.warn(labelOperators, "signed changes after your cluster file lead to %s of %s",
			words.Count(set.Approvals, "approval"), describeOperators(set.Operators))
	}
}

// reportUnconfirmed lists what only the signer of base vouches for. Choosing the newest state favours a member that
// forges one, and only the operators can tell a forged change from a genuine one.
func (c *collector) reportUnconfirmed(ctx context.Context, base state, merged *fsm.View) error {
	witness := c.findWitness(base.source)
	others := c.findBypassed(base.source, witness)
	if witness == nil {
		c.warn(labelUnconfirmed, "no second member of your cluster file vouches for the base, so check that it has:")
		c.addLines(labelUnconfirmed, listAccess(merged).lines()...)
	} else {
		others = append(others, witness)
	}
	for _, s := range others {
		if s.statement.Hash != base.statement.Hash {
			view, err := c.load(ctx, s)
			if err != nil {
				return err
			}
			// Equal digests are not enough, because a forger can construct a collision.
			if view.BackupDigest() != base.view.BackupDigest() || compareStates(view, base.view).kinds != nil {
				if lines := compareStates(view, merged).lines(); len(lines) > 0 {
					c.note(labelUnconfirmed, "no second member vouches for what differs from %v", s)
					c.addLines(labelUnconfirmed, lines...)
				}
				continue
			}
		}
		if s == witness {
			c.addLines(labelBase, review.Line{Text: s.signer.Name + " has signed the same content", Detail: true})
		}
	}
	return nil
}

// reportOmittedVersions lists the versions whose material merged is missing, but that are in the user's newest other
// file from the signer of the base, the first of states. The member may have been honest when it wrote that file, and
// may be the only signer.
func (c *collector) reportOmittedVersions(ctx context.Context, states []state, merged *fsm.View) error {
	base := states[0]
	i := slices.IndexFunc(c.sources, func(s *source) bool {
		return s.sender == "" && keyOf(s.signer) == keyOf(base.signer) && s.statement.Hash != base.statement.Hash
	})
	if i < 0 {
		return nil
	}
	view, err := c.load(ctx, c.sources[i])
	if err != nil {
		return err
	}
	missing := compareStates(view, merged).subjects[missingVersions]
	if missing != nil {
		c.warn(labelUnconfirmed, "%s: %s, which %v has", missingVersions.heading, shortList(missing), c.sources[i])
	}
	isMissing := map[string]bool{}
	for _, name := range missing {
		isMissing[name] = true
	}
	gone := slices.DeleteFunc(findLostVersions(view, states), func(name string) bool { return isMissing[name] })
	if len(gone) > 0 {
		c.warn(labelUnconfirmed, "destroyed or replaced versions: %s, which %v has", shortList(gone), c.sources[i])
	}
	return nil
}

// A listKind describes a list of subjects in the review.
type listKind struct {
	heading      string
	isWarning    bool
	grantsAccess bool // the subjects may have more access: the list is a warning, and is never shortened
	oneLineEach  bool
}

// lists groups subjects by their kind.
type lists struct {
	kinds    []listKind // in the order of their first use
	subjects map[listKind][]string
}

func (l *lists) add(kind listKind, subject string) {
	if l.subjects == nil {
		l.subjects = map[listKind][]string{}
	}
	if l.subjects[kind] == nil {
		l.kinds = append(l.kinds, kind)
	}
	l.subjects[kind] = append(l.subjects[kind], subject)
}

// lines returns the lists as details of a preceding line, with the warnings first.
func (l *lists) lines() []review.Line {
	var warnings, others []review.Line
	for _, kind := range l.kinds {
		texts := l.subjects[kind]
		if !kind.oneLineEach && kind.grantsAccess {
			texts = []string{strings.Join(texts, ", ")}
		} else if !kind.oneLineEach {
			texts = []string{shortList(texts)}
		}
		for _, text := range texts {
			line := review.Line{Text: api.OneLine(kind.heading + ": " + text), Detail: true}
			if line.Warning = kind.isWarning || kind.grantsAccess; line.Warning {
				warnings = append(warnings, line)
			} else {
				others = append(others, line)
			}
		}
	}
	return append(warnings, others...)
}

// shortList joins the first few subjects, and counts the others.
func shortList(subjects []string) string {
	const limit = 10
	if len(subjects) <= limit {
		return strings.Join(subjects, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(subjects[:limit], ", "), len(subjects)-limit)
}

func countAndList(subjects []string, singular string, plural ...string) string {
	return words.Count(len(subjects), singular, plural...) + ": " + shortList(subjects)
}
