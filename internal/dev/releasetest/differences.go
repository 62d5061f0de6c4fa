package releasetest

import (
	_ "embed"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
)

//go:embed differences.txt
var differencesText string

// The subjects of differences, apart from scripts, whose subject is their path below cmd/nodectl.
const (
	Transit = "transit"
	PKCS11  = "pkcs11"
	Backup  = "backup"
)

// reasons are the words with which a group of the list may begin. Its header explains them.
var reasons = []string{"wrong", "break", "answered", "reworded"}

// beforeBreaks are the releases for which a break of 0.3.0 can be the reason.
var beforeBreaks = []string{"0.1.0", "0.2.0"}

// entry allows that this build does not meet one expectation of one release.
type entry struct{ release, subject, expectation string }

func (e entry) String() string { return e.release + " " + e.subject + ": " + e.expectation }

func parse(text string) (entries []entry, err error) {
	reason := ""
	for line := range strings.SplitSeq(text, "\n") {
		head, rest, _ := strings.Cut(strings.TrimSpace(line), ": ")
		switch {
		case head == "":
			reason = ""
		case line[0] == '#':
		case line[0] != '\t':
			if reason = head; !slices.Contains(reasons, reason) {
				return nil, fmt.Errorf("%q does not begin with one of the reasons %q", line, reasons)
			} else if rest == "" {
				return nil, fmt.Errorf("%q has no explanation", line)
			}
		default:
			names, subject, _ := strings.Cut(head, " ")
			for name := range strings.SplitSeq(names, ",") {
				e := entry{name, subject, rest}
				if flaw := e.invalidReason(reason, entries); flaw != "" {
					return nil, fmt.Errorf("%q %s", e, flaw)
				}
				entries = append(entries, e)
			}
		}
	}
	return entries, nil
}

// invalidReason says why an entry cannot be in the list, or returns "".
func (e entry) invalidReason(reason string, earlier []entry) string {
	switch {
	case reason == "":
		return "has no reason above it"
	case !slices.ContainsFunc(all, func(r Release) bool { return r.Name == e.release }):
		return "names no release"
	case reason == "break" && !slices.Contains(beforeBreaks, e.release):
		return "cannot be a break of 0.3.0"
	case !slices.Contains([]string{Transit, PKCS11, Backup}, e.subject) && !strings.HasSuffix(e.subject, ".txtar"):
		return "names no subject"
	case reason == "reworded" && !e.checksOutput():
		return "cannot be a rewording"
	case e.expectation == "":
		return "names no expectation"
	case slices.Contains(earlier, e):
		return "is listed twice"
	}
	return ""
}

// checksOutput reports whether the expectation is a line of a script that matches stdout or stderr.
func (e entry) checksOutput() bool {
	_, line, _ := strings.Cut(e.expectation, " ") // drops the line number
	_, ok := parseOutputCheck(line)
	return ok
}

// Differences checks the differences that a test finds against the list. It is safe for concurrent use.
type Differences struct {
	t                testing.TB
	release, subject string

	mu    sync.Mutex
	found map[string]bool // for each expectation in the list, whether it has differed
}

// Differences begins a comparison with the release, which must try all expectations of the subject. When the
// test ends, it fails for each entry of the list that it has not needed.
func (r Release) Differences(t testing.TB, subject string) *Differences {
	t.Helper()
	return r.differences(t, differencesText, subject)
}

func (r Release) differences(t testing.TB, text, subject string) *Differences {
	t.Helper()
	entries, err := parse(text)
	if err != nil {
		t.Fatalf("differences.txt: %v", err)
	}
	d := &Differences{t: t, release: r.Name, subject: subject, found: map[string]bool{}}
	for _, e := range entries {
		if e.release == r.Name && e.subject == subject {
			d.found[e.expectation] = false
		}
	}
	t.Cleanup(func() {
		for _, expectation := range slices.Sorted(maps.Keys(d.found)) {
			if !d.found[expectation] {
				t.Errorf("internal/dev/releasetest/differences.txt lists a difference that was not found:\n\t%s",
					entry{r.Name, subject, expectation})
			}
		}
	})
	return d
}

// Report reports that this build does not meet an expectation of the release. The test fails unless the list has
// exactly this expectation, which is one line. The details are only for the message.
func (d *Differences) Report(expectation, details string) {
	d.t.Helper()
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, listed := d.found[expectation]; listed {
		d.found[expectation] = true
		return
	}
	d.t.Errorf("a difference that internal/dev/releasetest/differences.txt does not allow:\n\t%s\n%s",
		entry{d.release, d.subject, expectation}, details)
}
