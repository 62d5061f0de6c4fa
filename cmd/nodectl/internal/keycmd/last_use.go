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
	// usesTimeout limits how long a command waits for the last uses, which are only advice.
	usesTimeout = 5 * time.Second
	// usesNamed is how many versions the text names, with their uses and with their refusals.
	usesNamed = 5
)

// LastUseReport says who last used a key. It is empty for a caller who may not know.
type LastUseReport struct {
	Uses  *api.LastUses `json:"-"`     // nil without an answer
	Lines []string      `json:"lines"` // for people
	// Warns is set if the key was asked for, or if that is not known of every member.
	Warns bool `json:"warns"`
}

// askUses reports the last uses of a key or its versions. It does not fail: the report says what is not known.
func askUses(ctx context.Context, s *cli.Session, ref string) LastUseReport {
	ctx, cancel := context.WithTimeout(ctx, usesTimeout)
	defer cancel()
	var uses api.LastUses
	asked, ranges := fsm.CutVersionRanges(ref)
	_, err := s.Do(ctx, api.KeyLastUses, api.KeyQuery{Key: asked}, &uses)
	outside := func(u api.LastUse) bool { return ranges != "" && !ranges.Has(uint64(u.Version)) }
	uses.Used, uses.Refused = slices.DeleteFunc(uses.Used, outside), slices.DeleteFunc(uses.Refused, outside)
	return NewLastUseReport(ref, uses, err)
}

// mayNotKnow reports whether a question was refused because the caller lacks the right.
func mayNotKnow(err error) bool {
	return errors.Is(err, &api.Error{Code: api.CodeForbidden}) || errors.Is(err, &api.Error{Code: api.CodeNotAllowed})
}

// NewLastUseReport puts a node's answer, or the error of the request, into words.
func NewLastUseReport(ref string, uses api.LastUses, err error) LastUseReport {
	switch {
	case mayNotKnow(err):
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
		r.add("no use of %s is recorded since %s", ref, words.Time(uses.Since))
	} else {
		r.add("uses before %s may be missing", words.Time(uses.Since))
	}
	if len(uses.Silent) > 0 {
		r.add("uses at %s are not known: there was no answer", strings.Join(uses.Silent, ", "))
	}
	if len(uses.Older) > 0 {
		r.add("uses at %s are not known: releases up to 0.3.0 do not record them", strings.Join(uses.Older, ", "))
	}
	return r
}

func (r *LastUseReport) add(format string, args ...any) {
	r.Lines = append(r.Lines, api.OneLine(fmt.Sprintf(format, args...)))
}

func (r *LastUseReport) addUses(uses []api.LastUse, what string) {
	for _, u := range uses[:min(len(uses), usesNamed)] {
		r.add("%s@%d %s at %s by %s %s (%s, at %s)", r.Uses.Key, u.Version, what, words.Time(u.At), u.Role, u.Caller,
			u.Verb, u.Node)
	}
	if more := len(uses) - usesNamed; more > 0 {
		r.add("and %s before that: see nodectl key show %s -o json", words.Count(more, "other version"), r.Uses.Key)
	}
}

// say prints the report on stderr, after this label if it warns. Otherwise it is printed only for a person at a terminal.
func (r LastUseReport) say(a *cli.App, label string) {
	for _, line := range r.Lines {
		if r.Warns {
			a.Infof("%s: %s", label, line)
		} else if a.IsInteractive() || a.Output == "wide" {
			a.Infof("%s", line)
		}
	}
}

// warnOfUses says who last used a key that is being stopped, and returns the node's answer or nil.
func warnOfUses(ctx context.Context, s *cli.Session, ref string) *api.LastUses {
	report := askUses(ctx, s, ref)
	report.say(s.App, "warning")
	return report.Uses
}
