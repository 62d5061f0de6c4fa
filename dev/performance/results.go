package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"math"
	"os/exec"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"time"
)

// resultsFile has one run, in Go's benchmark format.
func resultsFile(run string) string { return "dev/performance/results/" + run + ".txt" }

var (
	settingLine = regexp.MustCompile(`^(commit|date|go|cores|memory|system|cpu|openbao|note): (.+)$`)
	resultLine  = regexp.MustCompile(`^Benchmark(\S+?)(?:-\d+)? \d+ (.+)$`)
)

// describeRun is a shell script that prints the settings which go test does not.
const describeRun = `
echo "commit: $(git rev-parse --short=8 HEAD)$(git diff --quiet HEAD -- '*.go' '*.mod' || echo ' with changes')"
echo "system: $(uname -s) $(uname -r | cut -d . -f 1,2)"
awk '/^MemTotal/ { printf "memory: %.0f GiB\n", $2 / 1048576 }' /proc/meminfo || true`

// record stores each result as it arrives, so that a run that fails or is interrupted keeps those that it has.
func record(path string, benchmarks io.Reader, echo io.Writer) (benchErr error) {
	settings, err := exec.Command("sh", "-c", describeRun).Output()
	if err != nil {
		return err
	}
	text := fmt.Sprintf("%sdate: %s\ngo: %s\ncores: %d\n",
		settings, time.Now().UTC().Format(time.DateOnly), strings.TrimPrefix(runtime.Version(), "go"), runtime.NumCPU())
	lines := bufio.NewScanner(io.TeeReader(benchmarks, echo))
	for lines.Scan() {
		switch line := strings.Join(strings.Fields(lines.Text()), " "); {
		case strings.HasPrefix(line, "FAIL"), strings.HasPrefix(line, "--- FAIL"):
			benchErr = errors.New("a benchmark has failed; the other results are in " + path)
		case resultLine.MatchString(line), settingLine.MatchString(line) && !strings.Contains(text, line+"\n"):
			text += line + "\n"
			if err := writeFile(path, text); err != nil {
				return err
			}
		}
	}
	return errors.Join(benchErr, lines.Err())
}

// run is the content of a results file, in which a later line overrides an earlier one.
type run struct {
	Settings map[string]string
	figures  map[string]figure // by row and metric
	missing  map[string]bool   // rows of which a template wanted a figure in vain
}

func parse(text string) run {
	r := run{map[string]string{}, map[string]figure{}, map[string]bool{}}
	for line := range strings.SplitSeq(text, "\n") {
		if found := settingLine.FindStringSubmatch(line); found != nil {
			r.Settings[found[1]] = found[2]
		} else if found := resultLine.FindStringSubmatch(line); found != nil {
			for rest := strings.Fields(found[2]); len(rest) >= 2; rest = rest[2:] {
				if value, err := strconv.ParseFloat(rest[0], 64); err == nil {
					r.figures[found[1]+" "+rest[1]] = figure(value)
				}
			}
		}
	}
	return r
}

// Get returns a metric of a row. If the run does not have the metric, Get records the row as missing and returns NaN.
func (r run) Get(row, metric string) figure {
	f := r.lookup(row, metric)
	if math.IsNaN(float64(f)) {
		r.missing[row] = true
	}
	return f
}

// lookup returns a metric of a row, or NaN if the run does not have the metric.
func (r run) lookup(row, metric string) figure {
	f, ok := r.figures[row+" "+metric]
	if !ok {
		return figure(math.NaN())
	}
	return f
}

// figure is a measured value, or NaN.
type figure float64

// String has at least two significant digits, and commas between thousands.
func (f figure) String() string {
	decimals := 0
	switch size := math.Abs(float64(f)); {
	case math.IsNaN(size):
		return "not measured"
	case size < 0.1:
		decimals = 3
	case size < 10:
		decimals = 2
	}
	text := strconv.FormatFloat(float64(f), 'f', decimals, 64)
	for i := len(text) - 3; f > 10 && i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}
