package keycmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// lastUsesTimeout limits how long a command waits for the last uses, which are only advice.
	lastUsesTimeout = 5 * time.Second
	// maxListedVersions is how many versions the text names, with their uses and with their refusals.
	maxListedVersions = 5
)

// LastUseReport says who last used a key. It is empty for a caller who may not know.
type LastUseReport struct {
	Uses  *api.LastUses `json:"-"`     // nil without an answer
	Lines []string      `json:"lines"` // for people
	// Warns is set if the key was asked for, or if that is not known of every member.
	Warns bool `json:"warns"`
}

// fetchLastUses reports the last uses of a key or its versions. It does not fail: the report says what is not known.
func fetchLastUses(ctx context.Context, s *cli.Session, ref string) LastUseReport {
	ctx, cancel := context.WithTimeout(ctx, lastUsesTimeout)
	defer cancel()
	var uses api.LastUses
	queryRef, ranges := fsm.CutVersionRanges(ref)
	_, err := s.Do(ctx, api.KeyLastUses, api.KeyQuery{Key: queryRef}, &uses)
	outside := func(u api.LastUse) bool { return ranges != "" && !ranges.Has(uint64(u.Version)) }
	uses.Used, uses.Refused = slices.DeleteFunc(uses.Used, outside), slices.DeleteFunc(uses.Refused, outside)
	return NewLastUseReport(ref, uses, err)
}

// isPermissionDenied reports whether a question was refused because the caller lacks the right.
func isPermissionDenied(err error) bool {
	return errors.Is(err, &api.Error{Code: api.CodeForbidden}) || errors.Is(err, &api.Error{Code: api.CodeNotAllowed})
}

// NewLastUseReport puts a node's answer, or the error of the request, into words.
func NewLastUseReport(ref string, uses api.LastUses, err error) LastUseReport {
	switch {
	case isPermissionDenied(err):
		return LastUseReport{}
	case retry.IsUnknownRoute(err):
		return LastUseReport{Warns: true, Lines: []string{"the uses of " + ref + " are not known: this node's release does not record them"}}
	case err != nil:
		return LastUseReport{Warns: true, Lines: []string{fmt.Sprintf("the uses of %s are not known: %s", ref, api.Plain(err.Error()))}}
	}
	r := LastUseReport{Uses: &uses, Warns: len(uses.Used)+len(uses.Refused)+len(uses.Silent)+len(uses.Older) > 0}
	r.addUses(uses.Used, "was last used")
	r.addUses(uses.Refused, "was not enabled when it was asked for")
	if len(uses.Used) == 0 {
		r.addLine("no use of %s is recorded since %s", ref, words.Time(uses.Since))
	} else {
		r.addLine("uses before %s may be missing", words.Time(uses.Since))
	}
	if len(uses.Silent) > 0 {
		r.addLine("uses at %s are not known: there was no answer", strings.Join(uses.Silent, ", "))
	}
	if len(uses.Older) > 0 {
		r.addLine("uses at %s are not known: releases up to 0.3.0 do not record them", strings.Join(uses.Older, ", "))
	}
	return r
}

func (r *LastUseReport) addLine(format string, args ...any) {
	r.Lines = append(r.Lines, api.OneLine(fmt.Sprintf(format, args...)))
}

func (r *LastUseReport) addUses(uses []api.LastUse, what string) {
	for _, u := range uses[:min(len(uses), maxListedVersions)] {
		r.addLine("%s@%d %s at %s by %s %s (%s, at %s)", r.Uses.Key, u.Version, what, words.Time(u.At), u.Role, u.Caller,
			u.Verb, u.Node)
	}
	if more := len(uses) - maxListedVersions; more > 0 {
		r.addLine("and %s before that: see nodectl key show %s -o json", words.Count(more, "other version"), r.Uses.Key)
	}
}

// print prints the report on stderr, after this label if it warns. Otherwise it is printed only for a person at a terminal.
func (r LastUseReport) print(a *cli.App, label string) {
	for _, line := range r.Lines {
		if r.Warns {
			a.Infof("%s: %s", label, line)
		} else if a.IsInteractive() || a.Output == "wide" {
			a.Infof("%s", line)
		}
	}
}

// reportLastUses says who last used a key that is being stopped, and returns the node's answer or nil.
func reportLastUses(ctx context.Context, s *cli.Session, ref string) *api.LastUses {
	report := fetchLastUses(ctx, s, ref)
	report.print(s.App, "warning")
	return report.Uses
}
