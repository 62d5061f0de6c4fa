package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/client"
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
func settledMemory(n *proctest.Node, b *testing.B) memory {
	time.Sleep(45 * time.Second)
	return memoryOf(b, n.Cmd.Process.Pid)
}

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
		for name, value := range map[string]*float64{"RssAnon:": &m.anonymous, "RssFile:": &m.file, "VmHWM:": &m.peak} {
			if fields[0] == name {
				if *value, err = strconv.ParseFloat(fields[1], 64); err != nil {
					return m, err
				}
			}
		}
	}
	return m, nil
}

// clusterTime returns the processor time that all nodes have used so far.
func clusterTime(b *testing.B, p *proctest.Cluster) (sum time.Duration) {
	for _, n := range p.Nodes {
		sum += processorTime(b, n.Cmd.Process.Pid)
	}
	return sum
}

// must ends a benchmark after an error. Call it on the benchmark's own goroutine.
func must(b *testing.B, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

// spread makes count calls with these callers, each of which has one call under way at a time.
func spread[C any](b *testing.B, callers []C, count int, call func(caller C, i int) error) {
	var next atomic.Int64
	var working errgroup.Group
	for _, c := range callers {
		working.Go(func() error {
			for i := int(next.Add(1)) - 1; i < count; i = int(next.Add(1)) - 1 {
				if err := call(c, i); err != nil {
					return err
				}
			}
			return nil
		})
	}
	must(b, working.Wait())
}

// clientsOf returns clients of one node, each with its own connection.
func clientsOf(p *proctest.Cluster, n *proctest.Node, count int) (clients []*client.Client) {
	for range count {
		clients = append(clients, p.NewClient(n))
	}
	return clients
}

// nodectlCommand returns a command of the program that asBuilt has built, as alice. It ends with the benchmark at the latest.
func nodectlCommand(b *testing.B, p *proctest.Cluster, args ...string) *exec.Cmd {
	c := exec.CommandContext(b.Context(), p.Program, args...)
	c.Env = append(os.Environ(), "NODECTL_CLUSTER="+p.Path("cluster.json"), "NODECTL_KEY="+p.Path("alice.pem"))
	return c
}

// startAgent runs nodectl agent until the benchmark ends, and returns its folder and process ID. It asks this node first.
func startAgent(b *testing.B, p *proctest.Cluster, n *proctest.Node) (dir string, pid int) {
	dir, err := os.MkdirTemp("", "a") // the path of a socket must be short
	must(b, err)
	c := nodectlCommand(b, p, "--addr", n.Addr, "agent", "--dir", dir)
	must(b, c.Start())
	b.Cleanup(func() { c.Wait(); os.RemoveAll(dir) })
	p.Eventually("the agent listens", func(context.Context) error {
		_, pkcs11 := os.Stat(filepath.Join(dir, "pkcs11"))
		_, vault := os.Stat(filepath.Join(dir, "vault"))
		return errors.Join(pkcs11, vault)
	})
	return dir, c.Process.Pid
}
