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
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// lastUsesTimeout limits how long a command waits for the last uses of a key, which are only advisory.
	lastUsesTimeout = 5 * time.Second
	// maxListedVersions limits the versions that a report lists. It applies separately to successful and rejected
	// operations.
	maxListedVersions = 5
)

// A LastUseReport describes who last used a key, so that a user who disables or deletes the key can see whether a
// program still needs it. Each member records its own operations, so the report is incomplete if a member does not
// respond. The report is empty if the caller lacks permission to see the records.
type LastUseReport struct {
	Uses  *api.LastUses `json:"-"`     // nil if the query failed
	Lines []string      `json:"lines"` // human-readable text
	// Warns is true if the key may still be needed: an operation was performed or attempted, or the records of
	// some members are unavailable.
	Warns bool `json:"warns"`
}

// fetchLastUses queries the last uses of the key or versions in ref. If the query fails, the result is as
// described at [NewLastUseReport].
func fetchLastUses(ctx context.Context, s *cli.Session, ref string) LastUseReport {
	ctx, cancel := context.WithTimeout(ctx, lastUsesTimeout)
	defer cancel()
	var uses api.LastUses
	// If ref has version ranges, as in NAME@1-3,7, query the whole key and filter the response.
	queryRef, ranges := fsm.CutVersionRanges(ref)
	_, err := s.Do(ctx, api.KeyLastUses, api.KeyQuery{Key: queryRef}, &uses)
	outside := func(u api.LastUse) bool { return ranges != "" && !ranges.Has(uint64(u.Version)) }
	uses.Used, uses.Refused = slices.DeleteFunc(uses.Used, outside), slices.DeleteFunc(uses.Refused, outside)
	return NewLastUseReport(ref, uses, err)
}

// isPermissionDenied reports whether a request was rejected because the caller lacks permission.
func isPermissionDenied(err error) bool {
	return errors.Is(err, &api.Error{Code: api.CodeForbidden}) || errors.Is(err, &api.Error{Code: api.CodeNotAllowed})
}

// NewLastUseReport builds a report from the response to an [api.KeyLastUses] request, or from its error. A
// permission error yields an empty report, and any other error a warning.
func NewLastUseReport(ref string, uses api.LastUses, err error) LastUseReport {
	switch {
	case isPermissionDenied(err):
		return LastUseReport{}
	case err != nil:
		return LastUseReport{Warns: true, Lines: []string{fmt.Sprintf(
			"cannot check when %s was last used: %s; the key may still be in use", ref, api.Plain(err.Error()))}}
	}

	wasRequested := len(uses.Used) > 0 || len(uses.Refused) > 0
	incomplete := len(uses.Silent) > 0 // some members did not respond
	r := LastUseReport{Uses: &uses, Warns: wasRequested || incomplete}
	r.addUses(uses.Used, "was last used")
	r.addUses(uses.Refused, "was not enabled when it was requested")
	if len(uses.Used) == 0 {
		r.addLine("no use of %s is recorded since %s", ref, words.Time(uses.Since))
	} else {
		r.addLine("the nodes' records of key use are complete only since %s; an audit sink may have earlier ones",
			words.Time(uses.Since))
	}
	if len(uses.Silent) > 0 {
		r.addLine("cannot check whether the key was used on %s: no response, so the key may still be in use there",
			strings.Join(uses.Silent, ", "))
	}
	return r
}

func (r *LastUseReport) addLine(format string, args ...any) {
	r.Lines = append(r.Lines, api.OneLine(fmt.Sprintf(format, args...)))
}

func (r *LastUseReport) addUses(uses []api.LastUse, what string) {
	for _, u := range uses[:min(len(uses), maxListedVersions)] {
		r.addLine("%s@%d %s at %s by %s %s (%s, at %s)",
			r.Uses.Key, u.Version, what, words.Time(u.At), u.Role, u.Caller, u.Verb, u.Node)
	}
	if more := len(uses) - maxListedVersions; more > 0 {
		r.addLine("and %s before that: see nodectl key show %s -o json", words.Count(more, "other version"), r.Uses.Key)
	}
}

// print writes the report to stderr. If r.Warns is set, each line is prefixed with label. Otherwise the report is
// printed only in an interactive session or with -o wide.
func (r LastUseReport) print(a *cli.App, label string) {
	for _, line := range r.Lines {
		if r.Warns {
			a.Infof("%s: %s", label, line)
		} else if a.IsInteractive() || a.Output == "wide" {
			a.Infof("%s", line)
		}
	}
}

// reportLastUses prints who last used a key that is being disabled or deleted. It returns the node's response, or
// nil if the query failed.
func reportLastUses(ctx context.Context, s *cli.Session, ref string) *api.LastUses {
	report := fetchLastUses(ctx, s, ref)
	report.print(s.App, "warning")
	return report.Uses
}
