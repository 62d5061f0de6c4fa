package e2e

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// The benchmarks of make performance measure nodes as users run them: separate processes, asked over TLS on loopback.
// Each row of the results is a sub-benchmark, so a failure loses no other row that can still run. The templates in
// dev/performance refer to rows and metrics by name.

var (
	benchProgram = flag.String("program", "", "the nodectl that the benchmarks measure")
	benchAgainst = flag.String("against", "", "another nodectl that they compare it with")
	benchProfile = flag.String("profiles", "", "folder for CPU profiles of the nodes under the load of each Transit row")
	benchKeys    = flag.Int("keys", 100_000, "keys of the large cluster in the benchmarks Size, Disaster and Restore")
	benchScale   = flag.Float64("scale", 1, "factor for the benchmarks' counts and durations")
)

func scaled[N int | time.Duration](n N) N { return max(1, N(float64(n)**benchScale)) }

// row runs a sub-benchmark that reports only its own metrics.
func row(b *testing.B, name string, measure func(*testing.B)) {
	b.Run(name, func(b *testing.B) {
		b.ReportMetric(0, "ns/op")
		measure(b)
	})
}

// byTurns measures every side in each round, reverses their order between rounds, and reports the rounds.
func byTurns[S any](b *testing.B, rounds int, sides map[string]S, measure func(S) float64, bases ...string) {
	names, figures := slices.Sorted(maps.Keys(sides)), map[string][]float64{}
	for range scaled(rounds) {
		for _, name := range names {
			figures[name] = append(figures[name], measure(sides[name]))
		}
		slices.Reverse(names)
	}
	reportRounds(b, figures, bases...)
}

// reportRounds reports each side's median under its name, and the median of its ratios to a base within a round as
// SIDE/BASE. The side against is a base too.
func reportRounds(b *testing.B, figures map[string][]float64, bases ...string) {
	for side, values := range figures {
		b.ReportMetric(median(values), side)
		for _, base := range append(bases, "against") {
			if base == side || figures[base] == nil {
				continue
			}
			ratios := slices.Clone(values)
			for round := range ratios {
				ratios[round] /= figures[base][round]
			}
			b.ReportMetric(median(ratios), side+"/"+base)
		}
	}
}

func median(values []float64) float64 {
	values = slices.Sorted(slices.Values(values))
	return (values[(len(values)-1)/2] + values[len(values)/2]) / 2
}

// A caller makes one request each time it is called.
type caller func(context.Context) error

// newCallers returns count callers that have each made a request, so that their connections are open.
func newCallers(b *testing.B, count int, connect func() caller) (callers []caller) {
	for i := range count {
		callers = append(callers, connect())
		must(b, callers[i](b.Context()))
	}
	return callers
}

// callWhile runs all callers at the same time, and returns how many requests they made.
func callWhile(b *testing.B, callers []caller, more func(begun int) bool) float64 {
	var begun, done atomic.Int64
	working, ctx := errgroup.WithContext(b.Context())
	for _, call := range callers {
		working.Go(func() error {
			for ; more(int(begun.Add(1)) - 1); done.Add(1) {
				if err := call(ctx); err != nil {
					return err
				}
			}
			return nil
		})
	}
	must(b, working.Wait())
	return float64(done.Load())
}

// rate makes count requests, and returns the requests a second.
func rate(b *testing.B, callers []caller, count int) float64 {
	began := time.Now()
	return callWhile(b, callers, func(begun int) bool { return begun < count }) / time.Since(began).Seconds()
}

// rateFor begins requests for this long, and returns the requests a second.
func rateFor(b *testing.B, callers []caller, length time.Duration) float64 {
	began := time.Now()
	more := func(begun int) bool { return begun < len(callers) || time.Since(began) < length }
	return callWhile(b, callers, more) / time.Since(began).Seconds()
}

// compareRates reports the requests a second of each side, with this many callers.
func compareRates(b *testing.B, callers, count int, sides map[string]func() caller, bases ...string) {
	open := map[string][]caller{}
	for name, connect := range sides {
		open[name] = newCallers(b, callers, connect)
	}
	byTurns(b, 5, open, func(side []caller) float64 { return rate(b, side, scaled(count)) }, bases...)
}

// processorTime returns the processor time that a process has used so far, in user mode and in
// the kernel.
func processorTime(b *testing.B, pid int) time.Duration {
	var used unix.Timespec
	clock := ^pid<<3 | 2 // the kernel's name for this clock, see clock_getcpuclockid(3)
	if err := unix.ClockGettime(int32(clock), &used); err != nil {
		b.Skipf("this system does not say what a process uses: %v", err)
	}
	return time.Duration(used.Nano())
}

// clusterTime returns the processor time that all nodes have used so far.
func clusterTime(b *testing.B, p *proctest.Cluster) (sum time.Duration) {
	for _, n := range p.Nodes {
		sum += processorTime(b, n.Cmd.Process.Pid)
	}
	return sum
}

// memory is the memory of a process in MiB: its own, and the most that it ever used, with pages of files.
type memory struct{ anonymous, peak float64 }

func memoryOf(b *testing.B, pid int) memory {
	m, err := readMemory(pid)
	if err != nil {
		b.Skipf("this system does not say what a process uses: %v", err)
	}
	return m
}

// readMemory returns the memory of a process. See proc_pid_status(5).
func readMemory(pid int) (m memory, err error) {
	content, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return m, err
	}
	for line := range strings.Lines(string(content)) {
		fields := strings.Fields(line)
		for name, value := range map[string]*float64{"RssAnon:": &m.anonymous, "VmHWM:": &m.peak} {
			if fields[0] == name {
				if *value, err = strconv.ParseFloat(fields[1], 64); err != nil {
					return m, err
				}
				*value /= 1024
			}
		}
	}
	return m, nil
}

// must ends a benchmark after an error. Call it on the benchmark's own goroutine.
func must(b testing.TB, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}
