//go:build faults

package faults

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// plan returns all faults, in an order that follows from the seed.
func (f *chaos) plan() (plan []fault) {
	times := func(count int, m fault) {
		for range count {
			plan = append(plan, m)
		}
	}
	times(14, fault{name: "killed", strike: (*chaos).killed})
	times(6, fault{name: "killed as leader", leader: true, strike: (*chaos).killed})
	times(3, fault{name: "paused", strike: (*chaos).paused})
	times(1, fault{name: "paused as leader", leader: true, strike: (*chaos).paused})
	times(3, fault{name: "its disk is full", ends: true, strike: (*chaos).diskFull})
	times(1, fault{name: "its disk is full as leader", ends: true, leader: true, strike: (*chaos).diskFull})
	times(3, fault{name: "its clock steps", strike: (*chaos).clockSteps})
	times(1, fault{name: "its clock steps as leader", leader: true, strike: (*chaos).clockSteps})
	times(1, fault{name: "burnt and replaced", alone: true, strike: (*chaos).burnt})
	for _, how := range []string{"cut", "fail", "lost"} {
		for _, what := range []string{"device", "mark", "log", "snapshots"} {
			times(1, fault{
				name: how + " " + what, ends: how == "fail",
				strike: func(f *chaos, n *proctest.Node) func() *proctest.Node { return f.torn(n, how, what, nil) },
			})
		}
		for _, what := range []string{"shares", "releases"} {
			times(1, fault{
				name: how + " " + what, alone: true, ends: how == "fail",
				strike: func(f *chaos, n *proctest.Node) func() *proctest.Node { return f.torn(n, how, what, f.reshare) },
			})
		}
	}
	for _, how := range []string{"cut", "fail"} { // "lost" would be the same as "cut" here
		for _, what := range []string{"term", "vote"} {
			times(1, fault{
				name: how + " " + what, alone: true, ends: how == "fail",
				strike: func(f *chaos, n *proctest.Node) func() *proctest.Node { return f.torn(n, how, what, f.elect(n)) },
			})
		}
	}
	for _, d := range logDamages {
		times(1, fault{name: "its log is " + d.name, strike: func(f *chaos, n *proctest.Node) func() *proctest.Node { return f.damaged(n, "log", nil, d) }})
		if d.starts {
			times(1, fault{
				name: "its vote is " + d.name, alone: true,
				strike: func(f *chaos, n *proctest.Node) func() *proctest.Node { return f.damaged(n, "vote", f.elect(n), d) },
			})
		}
	}
	f.rng.Shuffle(len(plan), func(i, j int) { plan[i], plan[j] = plan[j], plan[i] })
	return plan
}

func (f *chaos) killed(n *proctest.Node) func() *proctest.Node {
	n.Kill()
	return started(n)
}

func started(n *proctest.Node) func() *proctest.Node {
	return func() *proctest.Node {
		n.Start()
		return n
	}
}

func (f *chaos) paused(n *proctest.Node) func() *proctest.Node {
	n.Pause()
	return func() *proctest.Node {
		n.Resume()
		return n
	}
}

// burnt destroys a node with all its data. Another node replaces it, as docs/repair/repair-node.md
// describes.
func (f *chaos) burnt(n *proctest.Node) func() *proctest.Node {
	n.Kill()
	n.Cmd = nil
	for _, name := range []string{"data", "device", "config.yaml"} {
		if err := os.RemoveAll(filepath.Join(n.Dir, name)); err != nil {
			f.T.Fatal(err)
		}
	}
	return func() *proctest.Node {
		next := f.Add(fmt.Sprintf("node-%d", chaosNodes+1))
		next.JoinedLate = true
		next.AwaitUnsealed()
		f.Nodes[slices.Index(f.Nodes, n)] = next
		f.Join(next, "--via", f.Nodes[(slices.Index(f.Nodes, next)+1)%len(f.Nodes)].Name)
		f.Nodectl(nil, "cluster", "refresh")
		f.Nodectl(nil, "cluster", "accept", "--yes")
		f.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "device", "replace", "--node", next.Name,
			"--replaces", n.Name, "--reason", "its machine burnt", "--wait")
		f.Nodectl(nil, "cluster", "remove", n.Name, "--yes")
		f.AwaitVoters()
		f.Eventually("the cluster file lacks it", func(context.Context) error { // the node that refresh asks may not know of the removal yet
			f.Nodectl(nil, "cluster", "refresh")
			if file, err := client.ReadClusterFile(f.Path("cluster.json")); err != nil || len(file.Fingerprints()) != len(f.Nodes) {
				return fmt.Errorf("%d members, %v", len(file.Fingerprints()), err)
			}
			return nil
		})
		return next
	}
}

// clockSteps sets a node's clock two minutes wrong, and later right again.
func (f *chaos) clockSteps(n *proctest.Node) func() *proctest.Node {
	seconds := 120 - 240*f.rng.IntN(2)
	if err := secret.WriteFile(n.ClockFile(), fmt.Append(nil, seconds)); err != nil {
		f.T.Fatal(err)
	}
	f.make(2 * f.step)
	return func() *proctest.Node {
		if err := os.Remove(n.ClockFile()); err != nil {
			f.T.Fatal(err)
		}
		return n
	}
}

// diskFull fills a node's disk, until the node has noticed.
func (f *chaos) diskFull(n *proctest.Node) func() *proctest.Node {
	before := len(n.FullLog())
	f.until(n.Name+" finds its disk full", func() bool {
		proctest.FillDisk(f.T, n.Dir)
		return bytes.Contains(n.FullLog()[before:], []byte(syscall.ENOSPC.Error()))
	})
	return func() *proctest.Node {
		proctest.MountDisk(f.T, n.Dir)
		return n
	}
}

// torn makes a node's next write fail: see internal/system/atomicfile, file_faults.go. If there is a
// cause, it makes the node write, and is repeated until the write has failed.
func (f *chaos) torn(n *proctest.Node, how, what string, cause func()) (heal func() *proctest.Node) {
	f.T.Helper()
	if err := secret.WriteFile(n.TornFile(), fmt.Appendf(nil, "%s %s %d", how, what, f.rng.Uint64())); err != nil {
		f.T.Fatal(err)
	}
	var causes chan struct{} // closed when cause has ended
	f.until(fmt.Sprintf("%s tears %s", n.Name, what), func() bool {
		_, err := os.Stat(n.TornFile())
		if cause != nil && !errors.Is(err, fs.ErrNotExist) && !proctest.IsOpen(causes) {
			causes = make(chan struct{})
			go func() { defer close(causes); cause() }()
		}
		return errors.Is(err, fs.ErrNotExist)
	})
	if how != "fail" {
		f.awaitTorn(n)
	}
	return func() *proctest.Node {
		if how != "fail" {
			n.Start()
		}
		if causes != nil {
			<-causes
		}
		return n
	}
}

// awaitTorn waits until a node has died of an order that it took.
func (f *chaos) awaitTorn(n *proctest.Node) {
	f.T.Helper()
	f.until(n.Name+" dies", func() bool { return !proctest.IsOpen(n.Exited) })
	if status := n.State.Sys().(syscall.WaitStatus); status.Signal() != syscall.SIGKILL {
		f.T.Fatalf("%s did not end as it was told to: %v\n%s", n.Name, n.State, n.LogTail())
	}
}

// reshare makes every node release and write shares. The result is checked at the end.
func (f *chaos) reshare() {
	f.closeCeremonies()
	f.TryRoute(nil, "--timeout", "20s", "reshare", "--reason", "shares are to be torn")
}

// elect returns a function that makes a node hear of another term and vote. It pauses another
// leader until there is a new one, or until the node has died.
func (f *chaos) elect(n *proctest.Node) func() {
	return func() {
		leader := f.leads(nil)
		if leader == nil {
			return // the next try looks again
		}
		leader.Pause()
		defer leader.Resume()
		f.await(func() bool {
			_, err := os.Stat(n.TornFile())
			return errors.Is(err, fs.ErrNotExist) || f.leads(leader) != nil
		})
	}
}

// leads returns the node that says that it leads, or nil. It does not ask the node other.
func (f *chaos) leads(other *proctest.Node) *proctest.Node {
	ctx, cancel := context.WithTimeout(f.T.Context(), 5*time.Second)
	defer cancel()
	for _, n := range f.Nodes {
		if n == other {
			continue
		}
		if metrics, err := n.Metrics(ctx); err == nil && proctest.RaftLeader.MatchString(metrics) {
			return n
		}
	}
	return nil
}

// closeCeremonies denies ceremonies that an interrupted nodectl has left open, because only one
// sharing is dealt at a time.
func (f *chaos) closeCeremonies() {
	var list api.Ceremonies
	_, printed, _ := f.Try(nil, "--timeout", "10s", "ceremony", "list", "-o", "json")
	if json.Unmarshal([]byte(printed), &list) != nil {
		return // there is no leader; the next try looks again
	}
	for _, c := range list.Ceremonies {
		f.Try(nil, "--timeout", "10s", "ceremony", "deny", c.ID, "--yes")
	}
}

// logDamage makes a damaged Raft store from two versions of its file: the one before the last
// write, and the one with it.
type logDamage struct {
	name   string
	starts bool // a power cut can cause this damage: a node must start with it
	make   func(f *chaos, before, after [][]byte) [][]byte
}

// A bolt file consists of pages. The first two are metadata pages, which are valid in turn.
// bolt syncs all other pages before it writes one of them.
const boltPage, boltMetas = 4096, 2

var logDamages = []logDamage{
	{"without a part of its last write", true, func(f *chaos, before, after [][]byte) [][]byte {
		return mixPages(before, after, func(i int) bool { return i >= boltMetas && f.rng.IntN(2) == 0 }, nil)
	}},
	{"scrambled where it was written last", true, func(f *chaos, before, after [][]byte) [][]byte {
		return mixPages(before, after, func(i int) bool { return i >= boltMetas }, f.scramble)
	}},
	{"torn in the page that says what counts", true, func(f *chaos, before, after [][]byte) [][]byte {
		pages := slices.Clone(after)
		for i := range boltMetas {
			if cut := f.rng.IntN(boltPage); !bytes.Equal(before[i], after[i]) {
				pages[i] = slices.Concat(after[i][:cut], before[i][cut:])
			}
		}
		return pages
	}},
	{"of two times", false, func(f *chaos, before, after [][]byte) [][]byte {
		return mixPages(before, after, func(int) bool { return f.rng.IntN(2) == 0 }, nil)
	}},
	{"cut short", false, func(f *chaos, _, after [][]byte) [][]byte {
		return after[:len(after)-f.rng.IntN(len(after)/2)-1]
	}},
	// The page is one of the last write. A start does not read entries from before the snapshot, so damage there would
	// stop the node at some later time: when it leads, and sends them to a new member.
	{"scrambled in a page", false, func(f *chaos, before, after [][]byte) [][]byte {
		pages := f.rng.Perm(len(after))
		written := func(i int) bool { return i >= len(before) || !bytes.Equal(before[i], after[i]) }
		i := pages[max(0, slices.IndexFunc(pages, written))]
		return slices.Concat(after[:i], [][]byte{f.scramble(after[i])}, after[i+1:])
	}},
}

// mixPages returns before, with those pages of after for which taken is true, changed by
// change.
func mixPages(before, after [][]byte, taken func(i int) bool, change func([]byte) []byte) [][]byte {
	pages := slices.Clone(before)
	for i, page := range after {
		switch {
		case i >= len(pages):
			pages = append(pages, make([]byte, boltPage))
		case bytes.Equal(pages[i], page):
			continue
		}
		if taken(i) {
			if pages[i] = page; change != nil {
				pages[i] = change(page)
			}
		}
	}
	return pages
}

// scramble replaces a part of a page with random bytes.
func (f *chaos) scramble(page []byte) []byte {
	page = bytes.Clone(page)
	from := f.rng.IntN(len(page))
	for i := from; i < len(page); i++ {
		page[i] = byte(f.rng.Uint32())
	}
	return page
}

// damaged kills a node while it writes its log, damages the log, and starts the node. The node
// must take part again, or say that the log is damaged and leave it unchanged. In the second
// case the log is restored to its state at the node's death.
func (f *chaos) damaged(n *proctest.Node, what string, cause func(), d logDamage) (heal func() *proctest.Node) {
	f.T.Helper()
	start := f.torn(n, "cut", what, cause)
	path := n.File("raft/log.db")
	whole := f.read(path)
	pages := d.make(f, inPages(f.read(path+".before")), inPages(whole))
	f.write(path, slices.Concat(pages...))
	if err := os.Remove(path + ".before"); err != nil {
		f.T.Fatal(err)
	}
	return func() *proctest.Node {
		said := len(n.FullLog())
		start()
		if f.refuses(n, said, path) {
			if d.starts {
				f.T.Errorf("%s refuses a log that is %s", n.Name, d.name)
			}
			f.done["refused to start"]++
			n.Kill()
			f.write(path, whole)
			n.Start()
		}
		return n
	}
}

// refuses reports whether a started node ends, or runs without its log. If so, it must name what is damaged.
func (f *chaos) refuses(n *proctest.Node, said int, path string) bool {
	f.T.Helper()
	refused := false
	f.until(n.Name+" starts or refuses to", func() bool {
		refused = !proctest.IsOpen(n.Exited) || bytes.Contains(n.FullLog()[said:], []byte("the Raft log is unusable"))
		return refused || f.ready(n)
	})
	// Stale pages can form an intact older log. The node's mark shows that, or another member if the mark lags.
	reasons := []string{path + " is damaged", "its Raft log and snapshots end", "was rolled back: its Raft log ends at"}
	words := string(n.FullLog()[said:])
	if refused && !slices.ContainsFunc(reasons, func(reason string) bool { return strings.Contains(words, reason) }) {
		f.T.Errorf("%s does not say that %s is damaged:\n%s", n.Name, path, words)
	}
	return refused
}

// ready reports whether a node is ready now.
func (f *chaos) ready(n *proctest.Node) bool {
	c, err := client.New(client.Config{Addresses: []string{n.Socket()}, Timeout: 5 * time.Second})
	if err != nil {
		f.T.Fatal(err)
	}
	defer c.Close()
	var health api.Health
	_, err = c.Do(f.T.Context(), api.HealthState, nil, &health)
	return err == nil && health.Ready && health.Quorum
}

func (f *chaos) read(path string) []byte {
	f.T.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		f.T.Fatal(err)
	}
	return content
}

func (f *chaos) write(path string, content []byte) {
	f.T.Helper()
	if err := secret.WriteFile(path, content); err != nil {
		f.T.Fatal(err)
	}
}

func inPages(file []byte) [][]byte { return slices.Collect(slices.Chunk(file, boltPage)) }
