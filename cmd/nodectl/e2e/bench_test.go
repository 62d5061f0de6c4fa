package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// The benchmarks measure nodes as users run them: separate processes, built as `make build`
// does, asked over TLS on loopback. The clients use the same processors.

// asBuilt makes the nodes run the program that users run, instead of the test binary.
func asBuilt(p *proctest.Cluster) {
	p.Program = filepath.Join(p.Dir, "nodectl")
	build := exec.Command("go", "build", "-trimpath", "-o", p.Program, "..")
	build.Env = append(os.Environ(), "GOEXPERIMENT=runtimesecret")
	if out, err := build.CombinedOutput(); err != nil {
		p.T.Fatalf("%v\n%s", err, out)
	}
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}

// processorCost returns the processor time of one operation in microseconds, where do makes
// this many operations.
func processorCost(b *testing.B, pid, operations int, do func()) float64 {
	before := processorTime(b, pid)
	do()
	return float64((processorTime(b, pid) - before).Nanoseconds()) / 1000 / float64(operations)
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

// memory is the memory of a process in KiB: its own, pages of files, and the most of both that
// it ever used.
type memory struct{ anonymous, file, peak float64 }

// settledMemory returns a node's memory after a pause in which it could release what its work needed.
// See proc_pid_status(5).
func settledMemory(n *proctest.Node, b *testing.B) (m memory) {
	time.Sleep(10 * time.Second)
	content, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.Cmd.Process.Pid))
	if err != nil {
		b.Skipf("this system does not say what a process uses: %v", err)
	}
	for line := range strings.Lines(string(content)) {
		fields := strings.Fields(line)
		for name, value := range map[string]*float64{"RssAnon:": &m.anonymous, "RssFile:": &m.file, "VmHWM:": &m.peak} {
			if fields[0] == name {
				if *value, err = strconv.ParseFloat(fields[1], 64); err != nil {
					b.Fatal(err)
				}
			}
		}
	}
	return m
}
