package e2e

// To show a command's output in the manual, put an [outputMarker] above an empty text fence, with a name that is unique
// in the manual. In the page's test, set site.narrow so that commands run at 80 columns, and pass their output to
// page.shows. For a status, use page.showsSettled, which repeats the command until every node has caught up. The test
// then fails if the fence is stale, and this command rewrites it:
//
//	make generate TEST=TestTutorial COUNT=3
//
// With COUNT, this also fails if the runs disagree. Paths, addresses, IDs and keys are replaced with examples, and an
// ID has the same replacement throughout one test's part of a page. The comparison ignores line breaks, padding, times,
// durations, log indexes, and which node responded or leads, so it does not detect a change in those
// (page_values_test.go). TestEveryOutputMarkerIsChecked fails for a marker that no test names.
//
// To show the output of Go code, quote the end of an Example function, and copy its Output comment into a text fence
// below the marker <!-- example output -->. TestQuotedOutputIsChecked compares the two.

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testpage"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// outputMarker matches one of these comments, and the text fence below it:
//
//	<!-- output NAME -->                 shows the whole output
//	<!-- output NAME: REGEXP -->         shows the lines that match, with their continuations, and ... for each gap
//	<!-- output NAME except: REGEXP -->  shows the other lines
var outputMarker = regexp.MustCompile("(?m)^( *)<!-- output ([\\w-]+)(?:( except)?: (.+))? -->\n+ *```text\n((?s:.*?))^ *```$")

// outputFence is a text fence whose content a test generates.
type outputFence struct {
	name, indent string
	pattern      string // selects lines; the empty pattern matches all
	except       bool   // the pattern selects the lines to omit
	start, end   int    // the offsets of the fence's content in the page
}

func parseFences(content string) (fences []outputFence) {
	for _, at := range outputMarker.FindAllStringSubmatchIndex(content, -1) {
		f := outputFence{indent: content[at[2]:at[3]], name: content[at[4]:at[5]], except: at[6] >= 0, start: at[10], end: at[11]}
		if at[8] >= 0 {
			f.pattern = content[at[8]:at[9]]
		}
		fences = append(fences, f)
	}
	return fences
}

func findFence(content, name string) (outputFence, error) {
	for _, f := range parseFences(content) {
		if f.name == name {
			return f, nil
		}
	}
	return outputFence{}, fmt.Errorf("no text fence has the marker <!-- output %s -->", name)
}

// shows checks that the fence with this name shows the output, or rewrites the fence with -update. Commands must have
// run while site.narrow was set. Each pattern in varying matches further text that may differ between runs; see
// [comparisonKey].
func (p *page) shows(name, output string, varying ...string) {
	p.t.Helper()
	p.skipOutput(name)
	fence, err := findFence(p.content, name)
	if err != nil {
		p.t.Fatalf("%s: %v", p.name, err)
	}
	text, err := p.examples.render(p.t, fence, output)
	if err != nil {
		p.t.Errorf("%s, output %s: %v:\n%s", p.name, name, err, output)
		return
	}
	if *testpage.Update {
		if err := updateFence(filepath.Join(docs, p.name), name, text, varying); err != nil {
			p.t.Errorf("%s, output %s: %v", p.name, name, err)
		}
		return
	}
	shown := p.content[fence.start:fence.end]
	if shownKey, key := comparisonKey(shown, varying), comparisonKey(text, varying); shownKey != key {
		test, _, _ := strings.Cut(p.t.Name(), "/")
		command := "make generate TEST=" + test
		if os.Getenv(testtier.Variable) == testtier.BeforeRelease { // a lower tier may skip this test
			command += " " + testtier.Variable + "=" + testtier.BeforeRelease
		}
		// The summary of a failed run has only the first line of an error, so that line names the difference.
		p.t.Errorf("%s, output %s is stale: %s. The page shows\n%s\nbut the output is\n%s\nrun %s",
			p.name, name, firstDifference(key, shownKey), shown, text, command)
	}
}

// showsSettled is like shows for commands that report the cluster's state, which the nodes learn one after another. It
// repeats the commands until they print a match of pattern, and then for a while longer until they print what the page
// shows.
func (p *page) showsSettled(name string, at *place, commands, pattern string, varying ...string) {
	p.t.Helper()
	const timeout = 30 * time.Second
	output := at.repeat(commands, pattern)
	for start := time.Now(); !p.isCurrent(name, output, varying) && time.Since(start) < timeout; {
		output = at.repeat(commands, pattern)
	}
	p.shows(name, output, varying...)
}

// isCurrent reports whether the fence with this name shows the output. It assigns no examples to the output's values.
func (p *page) isCurrent(name, output string, varying []string) bool {
	fence, err := findFence(p.content, name)
	if err != nil {
		return false
	}
	trial := *p.examples
	trial.seeds, trial.ports = maps.Clone(trial.seeds), slices.Clone(trial.ports)
	text, err := trial.render(p.t, fence, output)
	return err == nil && comparisonKey(p.content[fence.start:fence.end], varying) == comparisonKey(text, varying)
}

// firstDifference quotes both texts from the first word in which they differ.
func firstDifference(got, want string) string {
	gotWords, wantWords := strings.Fields(got), strings.Fields(want)
	for len(gotWords) > 0 && len(wantWords) > 0 && gotWords[0] == wantWords[0] {
		gotWords, wantWords = gotWords[1:], wantWords[1:]
	}
	return fmt.Sprintf("got %.120q, want %.80q", strings.Join(gotWords, " "), strings.Join(wantWords, " "))
}

// skipOutput makes end accept fences that another test checks.
func (p *page) skipOutput(names ...string) {
	p.checked = append(p.checked, names...)
}

// uncheckedFences returns the names of the fences that the test has passed to neither shows nor skipOutput.
func (p *page) uncheckedFences() (names []string) {
	for _, f := range parseFences(p.content) {
		if !slices.Contains(p.checked, f.name) {
			names = append(names, f.name)
		}
	}
	return names
}

// generated holds the first text that this process has generated for each fence, by path and name.
var generated sync.Map

// updateFence writes text into one fence of a page, unless the fence already has equivalent text. It fails if this
// process has generated something else for the same fence, because one of the two tests would then fail without -update.
//
// Other tests, also in other processes, may read the page or update its other fences meanwhile. updateFence therefore
// rereads the page under a lock, and replaces the file atomically.
func updateFence(path, name, text string, varying []string) error {
	first, _ := generated.LoadOrStore([2]string{path, name}, text)
	if comparisonKey(first.(string), varying) != comparisonKey(text, varying) {
		return fmt.Errorf("the output is not stable: it was\n%s\nand is now\n%s", first, text)
	}

	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	defer dir.Close() // releases the lock
	if err := syscall.Flock(int(dir.Fd()), syscall.LOCK_EX); err != nil {
		return err
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	content := string(data)
	fence, err := findFence(content, name)
	if err != nil {
		return err
	}
	if comparisonKey(content[fence.start:fence.end], varying) == comparisonKey(text, varying) {
		return nil
	}
	indented := regexp.MustCompile(`(?m)^.`).ReplaceAllString(text, fence.indent+"$0")
	if err := os.WriteFile(path+".new", []byte(content[:fence.start]+indented+content[fence.end:]), 0o644); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// Every marker is well formed, has a name that is unique in the manual, and is named in a call of shows. This covers
// the pages whose tests do not call end, and those that have no test.
func TestEveryOutputMarkerIsChecked(t *testing.T) {
	t.Parallel()
	read := func(path string) string {
		t.Helper()
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(content)
	}
	pages := []string{filepath.Join(docs, "../README.md")}
	walkErr := filepath.WalkDir(docs, func(path string, _ fs.DirEntry, err error) error {
		if filepath.Ext(path) == ".md" {
			pages = append(pages, path)
		}
		return err
	})
	testFiles, globErr := filepath.Glob("*_test.go")
	if err := errors.Join(walkErr, globErr); err != nil {
		t.Fatal(err)
	}
	var tests strings.Builder
	for _, file := range testFiles {
		tests.WriteString(read(file))
	}

	pageOf := map[string]string{}
	for _, path := range pages {
		content := read(path)
		fences := parseFences(content)
		if len(fences) != len(regexp.MustCompile(`<!-- *output\b`).FindAllString(content, -1)) {
			t.Errorf("%s: an output marker is malformed, or is not followed by a text fence", path)
		}
		for _, f := range fences {
			if other, ok := pageOf[f.name]; ok {
				t.Errorf("%s: the output name %s is already used in %s", path, f.name, other)
			}
			pageOf[f.name] = path
			if !regexp.MustCompile(`\.shows(Settled)?\("` + f.name + `",`).MatchString(tests.String()) {
				t.Errorf("%s: no test calls shows(%q, ...)", path, f.name)
			}
		}
	}
	if len(pageOf) == 0 {
		t.Error("no output marker was found")
	}
}
