package releasetest

import (
	"bytes"
	"cmp"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"
)

// Setting is what a script of nodectl needs around it.
type Setting int

const (
	FakeNode   Setting = iota + 1 // a member that the test plays
	Cluster                       // nodectl dev, shared with other scripts
	OwnCluster                    // nodectl dev while no other script runs, because this one adds a member
	SoftHSM
	PCSC
	OwnTest // what only its ordinary test provides, so this checkout may change only its prose
)

// settings has the setting of each script, or else of its folder, by the path below cmd/nodectl in any release.
var settings = map[string]Setting{
	"testdata":                FakeNode,
	"testdata/programs":       FakeNode,
	"testdata/share_files":    FakeNode,
	"testdata/dev":            Cluster,
	"e2e/testdata/dev":        Cluster,
	"testdata/dev/late.txtar": OwnCluster,
	"e2e/testdata/dev_alone":  OwnCluster,
	"testdata/pkcs11":         SoftHSM,
	"testdata/pcsc":           PCSC,

	"e2e/testdata/access_hints":   OwnTest,
	"e2e/testdata/apply":          OwnTest,
	"e2e/testdata/backup_status":  OwnTest,
	"e2e/testdata/certified":      OwnTest,
	"e2e/testdata/device_speed":   OwnTest,
	"e2e/testdata/implied_verbs":  OwnTest,
	"e2e/testdata/import_ca":      OwnTest,
	"e2e/testdata/key_set":        OwnTest,
	"e2e/testdata/login_change":   OwnTest,
	"e2e/testdata/login_options":  OwnTest,
	"e2e/testdata/login_warnings": OwnTest,
	"e2e/testdata/names":          OwnTest,
	"e2e/testdata/not_lost":       OwnTest,
	"e2e/testdata/own_backup":     OwnTest,
	"e2e/testdata/renew":          OwnTest,
	"e2e/testdata/repeat":         OwnTest,
	"e2e/testdata/revival":        OwnTest,
	"e2e/testdata/tokens":         OwnTest,
	"internal/nodecmd/testdata":   OwnTest,
}

const (
	scriptsDir = "cmd/nodectl"
	// oldNodectlPrefix begins the subject of a script that runs with the release's nodectl.
	oldNodectlPrefix = "old nodectl, "
)

// RunScripts runs the release's scripts of one setting, unchanged and in parallel, with the nodectl of this build.
// It leaves out those that this checkout still has byte for byte, because the ordinary tests run them.
func (r Release) RunScripts(t *testing.T, setting Setting, params testscript.Params) {
	t.Helper()
	present := filepath.Join(repoRoot(t), scriptsDir)
	for name, s := range r.scripts(t, setting) {
		if now, err := os.ReadFile(filepath.Join(present, name)); err == nil && bytes.Equal(now, s.content) {
			r.Differences(t, name) // the list must have none
			continue
		}
		r.runScript(t, name, s, params)
	}
}

// CheckKeptScripts fails if this checkout has changed or removed one of the release's scripts of the setting OwnTest.
// Only the prose that a script expects on stderr may differ.
func (r Release) CheckKeptScripts(t *testing.T) {
	t.Helper()
	for name, s := range r.scripts(t, OwnTest) {
		differences := r.Differences(t, name)
		content, _ := os.ReadFile(filepath.Join(repoRoot(t), scriptsDir, name))
		released, current := strings.Split(string(s.content), "\n"), strings.Split(string(content), "\n")
		if len(current) != len(released) {
			differences.Report("it is unchanged", "restore it, and put new lines into a new script")
			continue
		}
		command := ""
		for i, line := range released {
			if commandLine.MatchString("> " + line) {
				command = line
			}
			if current[i] != line && !isRewordedLine(line, current[i], command) {
				differences.Report(fmt.Sprintf("%d %s", i+1, strings.TrimSpace(line)), "it is now: "+current[i])
			}
		}
	}
}

// RunScriptsWithOldNodectl runs all scripts of a setting. The params must give them the release's own nodectl.
func (r Release) RunScriptsWithOldNodectl(t *testing.T, setting Setting, params testscript.Params) {
	t.Helper()
	for name, s := range r.scripts(t, setting) {
		r.runScript(t, oldNodectlPrefix+name, s, params)
	}
}

func (r Release) runScript(t *testing.T, subject string, s script, params testscript.Params) {
	t.Run(strings.TrimSuffix(path.Base(subject), ".txtar"), func(t *testing.T) {
		// client_set.txtar must complete before the other scripts start. It sets a limit, and limits.txtar of 0.3.0
		// expects that no other client has one.
		if path.Base(subject) != "client_set.txtar" {
			t.Parallel()
		}
		s.run(t, params, r.Differences(t, subject).Report)
	})
}

type script struct {
	file    string
	content []byte
}

// scripts returns the scripts that need the given environment, keyed by path. It fails the test if the release has
// a script that settings does not cover.
func (r Release) scripts(t *testing.T, setting Setting) map[string]script {
	t.Helper()
	folder, found := filepath.Join(r.Source(t), scriptsDir), map[string]script{}
	err := fs.WalkDir(os.DirFS(folder), ".", func(name string, _ fs.DirEntry, err error) error {
		if err != nil || path.Ext(name) != ".txtar" {
			return err
		}
		switch cmp.Or(settings[name], settings[path.Dir(name)]) {
		case 0:
			return fmt.Errorf("no test runs %s: add its folder to releasetest.settings", name)
		case setting:
			s := script{file: filepath.Join(folder, name)}
			s.content, err = os.ReadFile(s.file)
			found[name] = s
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if len(found) == 0 && setting != OwnTest {
		t.Fatalf("%s has no script of this setting", r.Name)
	}
	return found
}

// run runs the script to its end, and calls found for each line that fails, with its number and text.
func (s script) run(t *testing.T, params testscript.Params, found func(expectation, details string)) {
	params.Dir, params.Files, params.ContinueOnError = "", []string{s.file}, true
	params.Deadline, _ = t.Deadline()
	result := &recorder{T: t}
	testscript.RunT(result, params)

	log, lines := result.log.String(), strings.Split(string(s.content), "\n")
	failures := regexp.MustCompile(`(?m)^FAIL: `+regexp.QuoteMeta(s.file)+`:([1-9]\d*): (.*)$`).
		FindAllStringSubmatchIndex(log, -1)
	if result.failed && failures == nil {
		t.Fatalf("the script failed at none of its lines:\n%s", log)
	}
	for _, at := range failures {
		number, _ := strconv.Atoi(log[at[2]:at[3]]) // it is all digits
		line, details := strings.TrimSpace(lines[number-1]), sinceLastCommand(log[:at[1]])
		if !causedByWarnings(log[at[4]:at[5]], details) && !causedByRewording(line, details) {
			found(fmt.Sprintf("%d %s", number, line), details)
		}
	}
}

// These match parts of testscript's log.
var (
	commandLine      = regexp.MustCompile(`(?m)^> (! )?(exec|exit|wait)\b`)
	stderrOfCommand  = regexp.MustCompile(`(?ms)^\[stderr\]\n(.*?)^(?:[>#] |\[exit status )`)
	unwantedInStderr = regexp.MustCompile("^unexpected match for `(.*)` found in stderr: ")
	warningLine      = regexp.MustCompile(`(?m)^warning: .*\n`)
)

// sinceLastCommand returns the end of a log, from the last line that ran a program.
func sinceLastCommand(log string) string {
	if commands := commandLine.FindAllStringIndex(log, -1); commands != nil {
		return log[commands[len(commands)-1][0]:]
	}
	return log
}

// causedByWarnings reports whether a line "! stderr PATTERN" has failed only because of warnings.
func causedByWarnings(failure, log string) bool {
	unwanted, stderr := unwantedInStderr.FindStringSubmatch(failure), stderrOfCommand.FindStringSubmatch(log)
	if unwanted == nil || stderr == nil {
		return false
	}
	pattern, err := regexp.Compile("(?m)" + unwanted[1])
	return err == nil && pattern.MatchString(stderr[1]) &&
		!pattern.MatchString(warningLine.ReplaceAllString(stderr[1], ""))
}

// recorder is a testscript.T that keeps the log and the result of a script, instead of failing the test.
type recorder struct {
	*testing.T
	log    strings.Builder
	failed bool
}

func (r *recorder) Parallel()       {}
func (r *recorder) Verbose() bool   { return true } // otherwise the log lacks what was printed before a comment
func (r *recorder) Log(args ...any) { fmt.Fprintln(&r.log, args...) }

func (r *recorder) FailNow() {
	r.failed = true
	runtime.Goexit()
}

func (r *recorder) Run(_ string, script func(testscript.T)) {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		script(r)
	}()
	<-ended
}
