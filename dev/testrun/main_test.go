package main

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The tests of the module in which testrun is tried. They choose what they do by $ROUND.
// FUNC keeps testrun from taking them for tests of this package.
var sample = fmt.Sprintf(`package p

import ("os"; "testing")

FUNC TestQuick(t *testing.T) { t.Log("not shown") }

FUNC TestPartly(t *testing.T) {
	t.Run("later", func(t *testing.T) {
		if os.Getenv("ROUND") == "" { t.Skip(%q) }
	})
}

FUNC TestBeforeRelease(t *testing.T) { t.Skip(%q) }

FUNC TestMoody(t *testing.T) {
	switch os.Getenv("ROUND") {
	case "", "skip": t.Skip("no tool")
	case "fail": t.Run("part", func(t *testing.T) { t.Error("the reason") })
	case "exit": t.Log("the last words"); os.Exit(3)
	}
}
`, testtier.SkippedUntilAll, testtier.SkippedUntilRelease)

func TestRunsOfASampleModule(t *testing.T) {
	testtier.Long(t)
	t.Chdir(t.TempDir())
	t.Setenv("GOFLAGS", os.Getenv("GOFLAGS")+" -modfile=") // the sample has its own go.mod
	for name, content := range map[string]string{
		"go.mod": "module sample\n", "p_test.go": strings.ReplaceAll(sample, "FUNC", "func"),
		"tag_test.go": "//go:build tag\n\npackage p\n\nimport \"testing\"\n\nfunc TestTagged(t *testing.T) {}\n",
		"list":        ". TestQ* # a comment\n", "stale": ". gone_test.go\n",
	} {
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, step := range []struct{ round, args, prints, fails string }{
		{"", "-slowest 1", "", "no tests are recorded"},
		{"", "-- .", "1 passed, 0 failed, 3 skipped\n1 of the skipped", ""},
		{"skip", "-rest -- .", "1 passed, 0 failed, 2 skipped", "sample TestMoody was skipped"},
		{"fail", "-rest -- .", "the reason", "go test"},
		{"exit", "-rest -- .", "the last words\nsummary: the process ended before TestMoody did", "go test"},
		{"pass", "-rest -- .", "1 passed, 0 failed, 1 skipped", ""},
		{"", "-tagged -- -tags=tag .", "1 passed, 0 failed, 0 skipped", ""},
		{"", "-mode again -list list", "1 passed, 0 failed, 0 skipped", ""},
		{"", "-list stale", "", "no test that matches gone_test.go"},
		{"", "-slowest 50", "sample TestQuick again", ""},
	} {
		t.Setenv("ROUND", step.round)
		var out strings.Builder
		err := run(strings.Fields("-record record "+strings.Replace(step.args, "--", "-- -vet=off", 1)), &out)
		if (err == nil) != (step.fails == "") || err != nil && !strings.Contains(err.Error(), step.fails) {
			t.Errorf("%s %s: got error %v, want %q", step.round, step.args, err, step.fails)
		}
		if !strings.Contains(out.String(), step.prints) || strings.Contains(out.String(), "not shown") {
			t.Errorf("%s %s: want %q, got\n%s", step.round, step.args, step.prints, &out)
		}
	}
}

func TestOnlyALowerTierMayOmitTheSlowestTests(t *testing.T) {
	chosen := []test{{pkg: "p", name: "TestSlow"}}
	for _, c := range []struct {
		tier     string
		outcome  outcome
		accepted bool
	}{
		{testtier.Most, untilAll, true},
		{testtier.Most, skipped, false},
		{testtier.All, untilAll, false},
	} {
		t.Setenv(testtier.Variable, c.tier)
		err := checkAllRan(chosen, []result{{Package: "p", Test: "TestSlow", Outcome: c.outcome}})
		if (err == nil) != c.accepted {
			t.Errorf("%q in the tier %q: got error %v", c.outcome, c.tier, err)
		}
	}
}

func TestSummaryHasTheFirstAndLastMessageOfEachLine(t *testing.T) {
	var out strings.Builder
	printSummary(&out, `    outer.go:81:     a_test.go:5: step 1
        a_test.go:5: step 2
    outer.go:81:     a_test.go:9: the error
            a line of a log
    outer.go:81:     a_test.go:5: step 3
`)
	want := "summary: a_test.go:5: step 1\nsummary: a_test.go:9: the error\nsummary: a_test.go:5: step 3\n"
	if out.String() != want {
		t.Errorf("got\n%swant\n%s", &out, want)
	}
}
