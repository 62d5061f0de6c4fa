package repotest

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/mutant"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// If a guard is taken out, its test fails; if none is, the test passes. Nothing on disk is changed: the compiler is told
// to read files from elsewhere. Each list of mutants is a subtest, and only what the chosen subtests need is built and run.
func TestMutantsAreSeen(t *testing.T) {
	testtier.Release(t)
	t.Chdir(root)
	mutants := readMutants(t)
	all := newMutantRuns(t, mutants)
	lists := make(map[string][]int)
	for i, m := range mutants {
		lists[m.List] = append(lists[m.List], i)
	}
	for _, list := range slices.Sorted(maps.Keys(lists)) {
		t.Run(list, func(t *testing.T) {
			t.Parallel()
			for _, i := range lists[list] {
				t.Run(mutants[i].Name, func(t *testing.T) {
					t.Parallel()
					all.try(t, i, mutants[i])
				})
			}
		})
	}
}

// longestWait is a little more than the time after which tests give up waiting for a condition.
const longestWait = 6 * time.Minute

// mutantRuns has what the runs of all mutants share. Each part is made when it is first needed.
type mutantRuns struct {
	combined map[int]bool                             // the mutants that programs contain
	programs map[string]func() (testProgram, error)   // by package
	tags     map[string]string                        // by package
	passes   map[string]func() (time.Duration, error) // by package and test: a run with all guards
}

func newMutantRuns(t *testing.T, mutants []mutant.Mutant) *mutantRuns {
	t.Helper()
	files, combined, err := mutant.Combine(mutants)
	if err != nil {
		t.Fatal(err)
	}
	folder := t.TempDir()
	overlay, err := mutant.OverlayAll(folder, files)
	if err != nil {
		t.Fatal(err)
	}
	r := &mutantRuns{combined, map[string]func() (testProgram, error){}, map[string]string{}, map[string]func() (time.Duration, error){}}
	for _, m := range mutants {
		if testFileHas(m.Package, "//go:build pkcs11", "\nfunc "+m.TestFunc()+"(") {
			r.tags[m.Package] = "pkcs11"
		}
		r.programs[m.Package] = sync.OnceValues(func() (testProgram, error) { return compile(folder, m.Package, r.tags[m.Package], overlay) })
		r.passes[m.Package+" "+m.TestFunc()] = sync.OnceValues(func() (time.Duration, error) {
			program, err := r.programs[m.Package]()
			if err != nil {
				return 0, err
			}
			began := time.Now()
			if out, err := program.run(m.TestFunc(), 30*time.Minute); err != nil {
				return 0, fmt.Errorf("%s fails although no guard is taken out: %w\n%s", m.TestFunc(), err, out)
			}
			return time.Since(began), nil
		})
	}
	return r
}

// try checks that the test of a mutant, which has this number in the list, notices it.
func (r *mutantRuns) try(t *testing.T, number int, m mutant.Mutant) {
	usual, err := r.passes[m.Package+" "+m.TestFunc()]()
	if err != nil {
		t.Fatal(err)
	}
	// seen ends the test if the answer is final.
	seen := func(program testProgram, last bool, environment ...string) bool {
		out, err := program.run(m.Test, longestWait+3*usual, environment...)
		why := notSeen(m.Test, out, err)
		if why == "" {
			t.Logf("%s fails: %s", m.Test, firstComplaint(out))
		} else if last || why == hangs {
			t.Fatalf("%s: %s: %v\n%s", m.Test, why, err, out)
		}
		return why == ""
	}
	program, _ := r.programs[m.Package]() // passes has reported an error
	if r.combined[number] && seen(program, false, fmt.Sprintf("%s=%d", mutant.EnvVar, number)) {
		return
	}
	// It needs a program of its own, for example because the guard is in a process that does not inherit the variable.
	overlay, err := m.Overlay(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	if program, err = compile(t.TempDir(), m.Package, r.tags[m.Package], overlay); err != nil {
		t.Fatal(err)
	}
	seen(program, true)
}

// testProgram is the tests of a package, built with an overlay.
type testProgram struct{ binary, pkg, overlay string }

// compile builds a package's tests with an overlay, into a folder.
func compile(folder, pkg, tags, overlay string) (testProgram, error) {
	p := testProgram{filepath.Join(folder, strings.ReplaceAll(pkg, "/", "-")+".test"), pkg, overlay}
	build := exec.Command("go", "test", "-c", "-vet=off", "-ldflags=-s -w", "-tags", tags, "-overlay", overlay, "-o", p.binary)
	build.Dir = pkg
	if _, err := os.Stat(filepath.Join(pkg, "go.mod")); err == nil {
		build.Args = append(build.Args, "-modfile=") // GOFLAGS names a file of the main module
	}
	if out, err := build.CombinedOutput(); err != nil {
		return p, fmt.Errorf("%s does not compile: %w\n%s", pkg, err, out)
	}
	return p, nil
}

// run runs one test or subtest. Programs that the test builds get the overlay too.
func (p testProgram) run(test string, limit time.Duration, environment ...string) (string, error) {
	args := []string{"-test.run", "^" + strings.ReplaceAll(test, "/", "$/^") + "$", "-test.timeout", limit.String(), "-test.v"}
	if testFileHas(p.pkg, `"pgregory.net/rapid"`) {
		args = append(args, "-rapid.nofailfile")
	}
	cmd := exec.Command(p.binary, args...)
	cmd.Dir = p.pkg
	cmd.Env = append(cmd.Environ(), testtier.Variable+"="+testtier.All, "GOFLAGS="+os.Getenv("GOFLAGS")+" -overlay="+p.overlay)
	cmd.Env = append(cmd.Env, environment...)
	cmd.WaitDelay = 10 * time.Second // a process that the test has left behind may keep the output open
	out, err := cmd.CombinedOutput()
	if strings.Contains(string(out), "no tests to run") {
		err = fmt.Errorf("%s has no test %s", p.pkg, test)
	}
	return string(out), err
}

// testFileHas reports whether one test file of a package contains all the texts.
func testFileHas(pkg string, texts ...string) bool {
	files, _ := filepath.Glob(pkg + "/*_test.go")
	return slices.ContainsFunc(files, func(file string) bool {
		content, _ := os.ReadFile(file)
		return !slices.ContainsFunc(texts, func(text string) bool { return !bytes.Contains(content, []byte(text)) })
	})
}

const hangs = "it neither passes nor fails"

// notSeen says why a run of one test's binary, with what it printed, does not show
// that this test failed; "" if it does. A test has failed if the output says so, or
// if the test was running when a panic in another goroutine ended the process.
func notSeen(test, out string, err error) string {
	verdict := regexp.MustCompile(`(?m)^ *--- (FAIL|PASS|SKIP): ` + regexp.QuoteMeta(test) + ` \(`).FindStringSubmatch(out)
	began := regexp.MustCompile(`(?m)^=== RUN +` + regexp.QuoteMeta(test) + `$`).MatchString(out)
	switch failed := new(exec.ExitError); {
	case err == nil:
		return "it survives"
	case !errors.As(err, &failed):
		return "the test did not run"
	case strings.Contains(out, "panic: test timed out"):
		return hangs
	case verdict != nil && verdict[1] == "FAIL", verdict == nil && began && crashed.MatchString(out):
		return ""
	case verdict != nil:
		return "something else failed, and the test did not"
	}
	return "the run ended before the test did"
}

var crashed = regexp.MustCompile(`(?m)^(panic|fatal error): `)

// Only a failure of the named test itself counts.
func TestMutantsAreSeenByTheirTests(t *testing.T) {
	exit := &exec.ExitError{}
	const name = "TestGuard/of a door"
	for _, test := range []struct {
		name, out string
		err       error
		seen      bool
	}{
		{"red",
			"=== RUN   TestGuard/of a door\n    guard_test.go:1: open\n--- FAIL: TestGuard (0.00s)\n" +
				"    --- FAIL: TestGuard/of a door (0.00s)\nFAIL\n", exit, true},
		{"a panic in the test",
			"=== RUN   TestGuard/of a door\n--- FAIL: TestGuard (0.00s)\n    --- FAIL: TestGuard/of a door (0.00s)\npanic: open [recovered]\n", exit, true},
		{"a panic outside the test", "=== RUN   TestGuard/of a door\npanic: open\n\ngoroutine 7 [running]:\n", exit, true},
		{"green", "=== RUN   TestGuard/of a door\n    --- PASS: TestGuard/of a door (0.00s)\nPASS\n", nil, false},
		{"skipped, and another is red",
			"=== RUN   TestGuard/of a door\n--- FAIL: TestGuard (0.00s)\n    --- SKIP: TestGuard/of a door (0.00s)\nFAIL\n", exit, false},
		{"green, and another is red",
			"=== RUN   TestGuard/of a door\n--- FAIL: TestGuard (0.00s)\n" +
				"    --- PASS: TestGuard/of a door (0.00s)\n    --- FAIL: TestGuard/of a door, too (0.00s)\nFAIL\n", exit, false},
		{"green, and then a panic", "=== RUN   TestGuard/of a door\n    --- PASS: TestGuard/of a door (0.00s)\npanic: closed\n", exit, false},
		{"a panic before the test", "panic: open\n\ngoroutine 1 [running]:\n", exit, false},
		{"it ends before the test does", "=== RUN   TestGuard/of a door\n", exit, false},
		{"one that begins with its name", "=== RUN   TestGuard/of a door, too\n    --- FAIL: TestGuard/of a door, too (0.00s)\nFAIL\n", exit, false},
		{"in time out", "=== RUN   TestGuard/of a door\npanic: test timed out after 5m0s\n--- FAIL: TestGuard/of a door (300.00s)\n", exit, false},
		{"no test", "no such file", errors.New("no such file"), false},
	} {
		if why := notSeen(name, test.out, test.err); (why == "") != test.seen {
			t.Errorf("%s: %q", test.name, why)
		}
	}
}

var complaint = regexp.MustCompile(`(?m)^ *\w+_test\.go:\d+: .*|^panic: .*|^fatal error: .*`)

func firstComplaint(out string) string {
	if line := strings.TrimSpace(complaint.FindString(out)); line != "" {
		return line
	}
	first, _, _ := strings.Cut(out, "\n")
	return first
}
