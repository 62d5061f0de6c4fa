package repotest

import (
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

	"github.com/keycustodian/keycustodian/internal/mutant"
	"github.com/keycustodian/keycustodian/internal/testtier"
)

// readMutants reads the lists in internal/mutant/testdata.
func readMutants(t *testing.T) []mutant.Mutant {
	t.Helper()
	list, err := mutant.Read(".")
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// The list of mutants matches the code: the lines that each mutant changes are there
// exactly once, and the test that must notice it exists.
func TestMutantsFit(t *testing.T) {
	t.Chdir(root)
	names := make(map[string]bool)
	for _, m := range readMutants(t) {
		if names[m.Name] {
			t.Errorf("two mutants are called %q", m.Name)
		}
		names[m.Name] = true
		if _, err := m.Mutate(); err != nil {
			t.Errorf("%s: %v", m.Name, err)
		}
	}
}

func testsHave(t *testing.T, pkg, text string) bool {
	t.Helper()
	files, err := filepath.Glob(pkg + "/*_test.go")
	if err != nil {
		t.Fatal(err)
	}
	return slices.ContainsFunc(files, func(file string) bool {
		content, err := os.ReadFile(file)
		return err == nil && strings.Contains(string(content), text)
	})
}

// If a guard is taken out, its test fails; if none is, all tests pass. Nothing on
// disk is changed: the compiler is told to read one file from elsewhere.
func TestMutantsAreSeen(t *testing.T) {
	testtier.Release(t)
	t.Chdir(root)
	mutants := readMutants(t)
	programs := newPrograms(t, mutants)
	tests := make(map[string]map[string]bool) // by package
	for _, m := range mutants {
		if tests[m.Package] == nil {
			tests[m.Package] = make(map[string]bool)
		}
		tests[m.Package][m.Function()] = true
	}
	t.Run("none", func(t *testing.T) {
		for pkg, names := range tests {
			pattern := "^(" + strings.Join(slices.Sorted(maps.Keys(names)), "|") + ")$"
			if out, err := runTests(t, programs.of(t, pkg), pkg, pattern, "30m"); err != nil {
				t.Fatalf("%s: fails although no guard is taken out: %v\n%s", pkg, err, out)
			}
		}
	})
	for i, m := range mutants {
		t.Run(m.Name, func(t *testing.T) {
			t.Parallel()
			if programs.contain[i] && see(t, m, programs.of(t, m.Package), fmt.Sprintf("%s=%d", mutant.Variable, i)) == "" {
				return
			}
			// It needs a program of its own, for example because the guard is in a process that
			// does not inherit the variable.
			folder := t.TempDir()
			list, err := m.Overlay(folder)
			if err != nil {
				t.Fatal(err)
			}
			program, err := compile(folder, m.Package, list)
			if err != nil {
				t.Fatal(err)
			}
			if why := see(t, m, program); why != "" {
				t.Error(why)
			}
		})
	}
}

// see runs the test that must notice a mutant. It says why the test has not, or "" if it has.
func see(t *testing.T, m mutant.Mutant, program string, environment ...string) string {
	t.Helper()
	pattern := "^" + strings.ReplaceAll(m.Test, "/", "$/^") + "$"
	out, err := runTests(t, program, m.Package, pattern, "15m", environment...)
	if why := notSeen(m.Test, out, err); why != "" {
		return fmt.Sprintf("%s: %s: %v\n%s", m.Test, why, err, out)
	}
	t.Logf("%s fails: %s", m.Test, firstComplaint(out))
	return ""
}

// programs are the tests of each package, built with all mutants that fit into one program. Each
// is built when it is first needed.
type programs struct {
	contain map[int]bool // these mutants of the list
	byName  map[string]func() (string, error)
}

func newPrograms(t *testing.T, mutants []mutant.Mutant) programs {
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
	p := programs{combined, make(map[string]func() (string, error))}
	for _, m := range mutants {
		if p.byName[m.Package] == nil {
			p.byName[m.Package] = sync.OnceValues(func() (string, error) { return compile(folder, m.Package, overlay) })
		}
	}
	return p
}

func (p programs) of(t *testing.T, pkg string) string {
	t.Helper()
	program, err := p.byName[pkg]()
	if err != nil {
		t.Fatal(err)
	}
	return program
}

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
		return "it neither passes nor fails"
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
	exit := exec.Command("false").Run()
	const name = "TestGuard/of a door"
	for _, test := range []struct {
		name, out string
		err       error
		seen      bool
	}{
		{"red", "=== RUN   TestGuard/of a door\n    guard_test.go:1: open\n--- FAIL: TestGuard (0.00s)\n    --- FAIL: TestGuard/of a door (0.00s)\nFAIL\n", exit, true},
		{"a panic in the test", "=== RUN   TestGuard/of a door\n--- FAIL: TestGuard (0.00s)\n    --- FAIL: TestGuard/of a door (0.00s)\npanic: open [recovered]\n", exit, true},
		{"a panic outside the test", "=== RUN   TestGuard/of a door\npanic: open\n\ngoroutine 7 [running]:\n", exit, true},
		{"green", "=== RUN   TestGuard/of a door\n    --- PASS: TestGuard/of a door (0.00s)\nPASS\n", nil, false},
		{"skipped, and another is red", "=== RUN   TestGuard/of a door\n--- FAIL: TestGuard (0.00s)\n    --- SKIP: TestGuard/of a door (0.00s)\nFAIL\n", exit, false},
		{"green, and another is red", "=== RUN   TestGuard/of a door\n--- FAIL: TestGuard (0.00s)\n    --- PASS: TestGuard/of a door (0.00s)\n    --- FAIL: TestGuard/of a door, too (0.00s)\nFAIL\n", exit, false},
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

// compile builds a package's tests with an overlay, into a folder.
func compile(folder, pkg, overlay string) (string, error) {
	binary := filepath.Join(folder, strings.ReplaceAll(pkg, "/", "-")+".test")
	args := []string{"test", "-c", "-vet=off", "-ldflags=-s -w", "-overlay", overlay, "-o", binary}
	if pkg == "hsm/pcsc" || pkg == "hsm/pkcs11" || pkg == "cmd/nodectl" { // some of their tests have this build tag
		args = append(args, "-tags", "pkcs11")
	}
	build := exec.Command("go", args...)
	build.Dir = pkg // which may be in a module of its own
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("%s does not compile: %w\n%s", pkg, err, out)
	}
	return binary, nil
}

func runTests(t *testing.T, binary, pkg, pattern, limit string, environment ...string) (string, error) {
	t.Helper()
	args := []string{"-test.run", pattern, "-test.timeout", limit, "-test.v"}
	if testsHave(t, pkg, `"pgregory.net/rapid"`) {
		args = append(args, "-rapid.nofailfile")
	}
	cmd := exec.Command(binary, args...)
	cmd.Dir, cmd.Env = pkg, slices.Concat(os.Environ(), []string{testtier.Variable + "=" + testtier.All}, environment)
	if pkg == "cmd/nodectl/e2e" { // its tests build nodectl, which needs the overlay too
		cmd.Env = append(cmd.Env, "GOFLAGS="+os.Getenv("GOFLAGS")+" -overlay="+filepath.Join(filepath.Dir(binary), "overlay.json"))
	}
	out, err := cmd.CombinedOutput()
	if strings.Contains(string(out), "no tests to run") {
		t.Fatalf("%s has no test %s", pkg, pattern)
	}
	return string(out), err
}

var complaint = regexp.MustCompile(`(?m)^ *\w+_test\.go:\d+: .*|^panic: .*|^fatal error: .*`)

func firstComplaint(out string) string {
	if line := strings.TrimSpace(complaint.FindString(out)); line != "" {
		return line
	}
	first, _, _ := strings.Cut(out, "\n")
	return first
}
