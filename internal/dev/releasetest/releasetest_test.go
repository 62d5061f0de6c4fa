package releasetest

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

func TestEveryRecordedReleaseIsListed(t *testing.T) {
	lists, err := filepath.Glob("../../../testdata/released/*/api.txt")
	if err != nil || len(lists) != len(all) {
		t.Fatalf("%d releases are recorded, and release.go lists %d: %v", len(lists), len(all), err)
	}
	for _, r := range all {
		if !slices.Contains(lists, "../../../testdata/released/"+r.Commit+"/api.txt") {
			t.Errorf("%s is not recorded", r.Name)
		}
	}
}

// No comparison would notice that an entry is not needed, if its script does not exist.
func TestListedScriptsExist(t *testing.T) {
	testtier.Programs(t, "git", "tar")
	entries, err := parse(differencesText)
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range all {
		for _, e := range entries {
			file := filepath.Join(scriptsDir, strings.TrimPrefix(e.subject, oldNodectlPrefix))
			if e.release == r.Name && filepath.Ext(file) == ".txtar" && !r.Has(t, file) {
				t.Errorf("no such script: %s", e)
			}
		}
	}
}

func TestBadListsAreRefused(t *testing.T) {
	for text, want := range map[string]string{
		"nicer: why\n\t0.2.0 transit: a":       "one of the reasons",
		"wrong\n\t0.2.0 transit: a":            "no explanation",
		"wrong: why\n\n\t0.2.0 transit: a":     "no reason",
		"wrong: why\n\t0.2.1 transit: a":       "no release",
		"break: why\n\t0.2.0,0.3.0 transit: a": "cannot be a break",
		"reworded: why\n\t0.2.0 transit: a":    "cannot be a rewording",
		"wrong: why\n\t0.2.0 vault: a":         "no subject",
		"wrong: why\n\t0.2.0 testdata/a.txtar": "no expectation",
		"wrong: why\n\t0.2.0,0.2.0 transit: a": "twice",
	} {
		if _, err := parse(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", text, err, want)
		}
	}
}

// complaints collects the errors of a test.
type complaints struct {
	testing.TB
	said []string
}

func (c *complaints) Errorf(format string, args ...any) {
	c.said = append(c.said, fmt.Sprintf(format, args...))
}

func TestUnlistedAndUnneededDifferencesFail(t *testing.T) {
	const text = "wrong: why\n\t0.1.0,0.2.0 transit: listed\n\t0.2.0 transit: unneeded\n\t0.1.0 transit: other\n\t0.2.0 pkcs11: other\n"
	var c complaints
	t.Run("comparison", func(t *testing.T) {
		c.TB = t
		d := Release{Name: "0.2.0"}.differences(&c, text, Transit)
		d.Report("listed", "")
		d.Report("other", "")
	})
	if len(c.said) != 2 || !strings.Contains(c.said[0], "not allow:\n\t0.2.0 transit: other") || !strings.Contains(c.said[1], "transit: unneeded") {
		t.Errorf("%q", c.said)
	}
}

func TestEachFailedLineIsADifference(t *testing.T) {
	s := script{filepath.Join(t.TempDir(), "s.txtar"), []byte(`exit 'warning: new'
# A warning is no difference.
! stderr .
stderr --old
exit 'warning: new' other
! stderr new
! stderr .
# The script goes on after a failure.
stderr other
exists file
`)}
	if err := os.WriteFile(s.file, s.content, 0o600); err != nil {
		t.Fatal(err)
	}
	say := func(ts *testscript.TestScript, _ bool, lines []string) {
		fmt.Fprintln(ts.Stderr(), strings.Join(lines, "\n"))
	}
	var found []string
	s.run(t, testscript.Params{Cmds: map[string]func(*testscript.TestScript, bool, []string){"exit": say}},
		func(expectation, _ string) { found = append(found, expectation) })
	if want := []string{"4 stderr --old", "7 ! stderr .", "10 exists file"}; !slices.Equal(found, want) {
		t.Errorf("%q, want %q", found, want)
	}
}
