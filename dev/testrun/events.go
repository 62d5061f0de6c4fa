package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// event is a line of go test -json.
type event struct {
	Action, Package, Test, Output string
	Elapsed                       float64
}

// runningTest is a top-level test that has not ended.
type runningTest struct {
	output       strings.Builder // with that of its subtests
	untilAll     bool            // it or a subtest was skipped until that tier
	untilRelease bool
}

// processEvents reads the events of go test, prints what a reader needs, and returns a result for each
// top-level test.
func processEvents(events io.Reader, out io.Writer) ([]result, error) {
	var results []result
	open := make(map[string]map[string]*runningTest) // by package and test; "" is the package's own output
	lines := bufio.NewScanner(events)
	lines.Buffer(nil, 16<<20)
	for lines.Scan() {
		var e event
		if json.Unmarshal(lines.Bytes(), &e) != nil {
			fmt.Fprintln(out, lines.Text())
			continue
		}
		name, _, isSubtest := strings.Cut(e.Test, "/")
		if open[e.Package] == nil {
			open[e.Package] = make(map[string]*runningTest)
		}
		r := open[e.Package][name]
		if r == nil {
			r = new(runningTest)
			open[e.Package][name] = r
		}
		switch ended := e.Action == "pass" || e.Action == "fail" || e.Action == "skip"; {
		case e.Action == "build-output":
			fmt.Fprint(out, e.Output)
		case e.Action == "output":
			r.add(e.Output)
		case ended && name == "":
			results = append(results, endPackage(e, open[e.Package], out)...)
			delete(open, e.Package)
		case ended && !isSubtest:
			if e.Action == "fail" {
				fmt.Fprint(out, r.output.String())
				printSummary(out, r.output.String())
			}
			results = append(results,
				result{Package: e.Package, Test: name, Outcome: r.outcome(e.Action), Seconds: e.Elapsed})
			delete(open[e.Package], name)
		}
	}
	return results, lines.Err()
}

func (r *runningTest) add(line string) {
	r.untilAll = r.untilAll || strings.Contains(line, testtier.SkippedUntilAll)
	r.untilRelease = r.untilRelease || strings.Contains(line, testtier.SkippedUntilRelease)
	if !strings.HasPrefix(line, "=== ") && !strings.HasPrefix(strings.TrimLeft(line, " "), "--- PASS") {
		r.output.WriteString(line)
	}
}

// messagePattern matches a message of a test, and its line in the source. A test that runs in another
// process has two such
// lines, and the second one counts.
var messagePattern = regexp.MustCompile(`(?m)^\s*(?:\w+\.go:\d+: +)?((\w+\.go:\d+): .*)`)

// printSummary repeats the first and the last message from each line of the source, for .ci/run. go test does not mark
// which messages are errors, and one error can be hidden among thousands of lines of progress.
func printSummary(out io.Writer, output string) {
	messages := messagePattern.FindAllStringSubmatch(output, -1)
	seen, last := make(map[string]bool), make(map[string]int)
	for i, found := range messages {
		last[found[2]] = i
	}
	for i, found := range messages {
		if text, source := found[1], found[2]; !seen[source] || last[source] == i {
			seen[source] = true
			fmt.Fprintln(out, "summary:", text)
		}
	}
}

func (r *runningTest) outcome(action string) outcome {
	switch {
	case action == "fail":
		return failed
	case r.untilAll:
		return untilAll
	case action == "pass":
		return passed
	case r.untilRelease:
		return untilRelease
	}
	return skipped
}

// endPackage prints the line of a package. If the package has failed, the tests that have not ended
// count as failed: a panic or the time limit has ended the process.
func endPackage(e event, open map[string]*runningTest, out io.Writer) (results []result) {
	own := open[""].output.String()
	switch e.Action {
	case "pass":
		lines := strings.Split(strings.TrimSpace(own), "\n")
		fmt.Fprintln(out, lines[len(lines)-1])
	case "fail":
		for _, name := range slices.Sorted(maps.Keys(open))[1:] {
			fmt.Fprint(out, open[name].output.String())
			fmt.Fprintf(out, "summary: the process ended before %s did\n", name)
			results = append(results, result{Package: e.Package, Test: name, Outcome: failed})
		}
		fmt.Fprint(out, own)
	}
	return results
}
