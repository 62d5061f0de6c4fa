package e2e

import (
	"cmp"
	"context"
	crand "crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// keysVariable is the number of keys of the large cluster in BenchmarkSize.
const keysVariable = "KEYCUSTODIAN_KEYS"

// BenchmarkSize compares a cluster of 1,000 keys with one of 100,000, or as many as keysVariable says, by turns.
// Then it takes the large one through a list, a backup, a restart, a new device, a new node and a restore.
// It prints each figure when it has it, since a million keys take an hour.
func BenchmarkSize(b *testing.B) {
	const few, singles = 1000, 500 // singles is at least how many keys are made one by one
	count, err := strconv.Atoi(cmp.Or(os.Getenv(keysVariable), "100000"))
	if err != nil || count < few {
		b.Fatalf("%s: want a number, %d or more", keysVariable, few)
	}
	small, large := startSized(b), startSized(b)
	empty := memoryOf(b, large.Nodes[0].Cmd.Process.Pid)
	small.fill(few)
	began := time.Now()
	large.fill(count - singles)
	figure("keys made and loaded into every device, a second", "%.0f", float64(large.made)/time.Since(began).Seconds())
	figure("KiB of snapshots that a node wrote meanwhile, for each key", "%.1f", large.snapshotBytes()/1024/float64(large.made))

	compareIdle(small, large)
	compareSingles(small, large)
	compareReads(small, large)
	large.showWhileCreating()
	large.fill(count)
	large.signSpread()
	large.memory("after its keys were made", empty)
	large.listAndBackUp()
	large.restart(empty)
	large.replaceDevice()
	large.join()
	large.restore()
	b.ReportMetric(0, "ns/op")
}

func figure(what, format string, values ...any) {
	fmt.Printf("%-72s %s\n", what, fmt.Sprintf(format, values...))
}

// sized is a cluster with the keys keyName(0) and so on.
type sized struct {
	*proctest.Cluster
	b       *testing.B
	made    int // keys
	deleted int // of those, from the first on

	mu        sync.Mutex
	snapshots map[string]int64 // that the first node has written, with their sizes
}

func keyName(i int) string { return fmt.Sprintf("tenant/%07d", i) }

func startSized(b *testing.B) *sized {
	return &sized{Cluster: proctest.StartCluster(b, 3, asBuilt), b: b, snapshots: map[string]int64{}}
}

func (s *sized) create(c *client.Client, i int) (err error) {
	var id [16]byte
	crand.Read(id[:])
	for try := 1; ; try++ { // as a program would, so that one pause of the machine does not end a run of an hour
		_, err = c.CreateKey(client.WithRequestID(s.b.Context(), id), api.KeyCreateRequest{Name: keyName(i), Type: "ecdsa-p256"})
		if err == nil || try == 5 {
			return err
		}
		figure("a create is repeated", "%v", err)
	}
}

var benchDigest = sha256.Sum256([]byte("bench"))

func sign(ctx context.Context, c *client.Client, key string) error {
	_, err := c.Do(ctx, api.KeySign, api.SignRequest{Key: key, Inputs: [][]byte{benchDigest[:]}, Hash: api.SHA256}, &api.SignResponse{})
	return err
}

// fill makes keys until there are count, and waits until every device has them.
func (s *sized) fill(count int) {
	spread(s.b, clientsOf(s.Cluster, s.Leader(), 32), count-s.made, func(c *client.Client, i int) error {
		if i%1000 == 0 {
			s.snapshotBytes()
		}
		return s.create(c, s.made+i)
	})
	s.made = max(s.made, count)
	for _, n := range s.Nodes {
		s.awaitProven(n)
	}
}

// snapshotBytes returns the size of all snapshots of the first node that its calls have seen.
func (s *sized) snapshotBytes() (sum float64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	files, _ := filepath.Glob(s.Nodes[0].File("raft/snapshots/*[0-9]/state.bin")) // the pattern is valid
	for _, file := range files {
		if info, err := os.Stat(file); err == nil {
			s.snapshots[file] = info.Size()
		}
	}
	for _, size := range s.snapshots {
		sum += float64(size)
	}
	return sum
}

// awaitProven waits until a node's device has proven every key, and the cluster knows that.
func (s *sized) awaitProven(n *proctest.Node) {
	awaitDevice(s.Cluster, s.b, n, func(d *api.DeviceDetails) bool {
		r := d.Restored
		return r != nil && r.Total >= s.made-s.deleted && r.Done == r.Total && d.Keys == r.Total
	})
}

// awaitDevice waits for a state of a node's device. It has no time limit of its own.
func awaitDevice(p *proctest.Cluster, b *testing.B, n *proctest.Node, wanted func(*api.DeviceDetails) bool) {
	for ; ; time.Sleep(200 * time.Millisecond) {
		var d api.DeviceDetails
		if _, err := p.Client(n).Do(b.Context(), api.DeviceInfo, api.DeviceQuery{}, &d); err == nil && wanted(&d) {
			return
		}
		if !proctest.IsOpen(n.Exited) {
			b.Fatalf("%s has ended:\n%s", n.Name, n.LogTail())
		}
	}
}

// awaitCovered waits until every node's device holds this many keys.
func awaitCovered(p *proctest.Cluster, b *testing.B, count int) {
	for _, n := range p.Nodes {
		awaitDevice(p, b, n, func(d *api.DeviceDetails) bool { return d.Keys >= count })
	}
}

// compareIdle watches both clusters for longer than the two minutes after which Go collects garbage in any case.
func compareIdle(small, large *sized) {
	const window = 125 * time.Second
	time.Sleep(time.Minute) // for a snapshot that is due
	before := []time.Duration{clusterTime(small.b, small.Cluster), clusterTime(large.b, large.Cluster)}
	time.Sleep(window)
	few, many := clusterTime(small.b, small.Cluster)-before[0], clusterTime(large.b, large.Cluster)-before[1]
	figure("idle, % of a core for three nodes: small, large, ratio", "%.1f  %.1f  %.2f",
		100*few.Seconds()/window.Seconds(), 100*many.Seconds()/window.Seconds(), many.Seconds()/few.Seconds())
}

// compare prints the medians of what an operation costs in both clusters, and of its ratios within a round.
func compare(what string, small, large *sized, milliseconds func(*sized) float64) {
	var few, many, ratios []float64
	for range 5 {
		f, m := milliseconds(small), milliseconds(large)
		few, many, ratios = append(few, f), append(many, m), append(ratios, m/f)
	}
	figure(what+", ms of processor time: small, large, ratio", "%.2f  %.2f  %.2f", median(few), median(many), median(ratios))
}

// costOf returns the milliseconds of processor time that the nodes use for one of count calls, each of which is
// followed by a pause. What they use when they are idle is taken off.
func (s *sized) costOf(count int, pause time.Duration, call func() error) float64 {
	const idleWindow = 500 * time.Millisecond
	before, began := clusterTime(s.b, s.Cluster), time.Now()
	for range count {
		must(s.b, call())
		time.Sleep(pause)
	}
	after, took := clusterTime(s.b, s.Cluster), time.Since(began)
	time.Sleep(idleWindow)
	idle := (clusterTime(s.b, s.Cluster) - after).Seconds() * took.Seconds() / idleWindow.Seconds()
	return 1000 * ((after - before).Seconds() - idle) / float64(count)
}

// compareSingles changes one key at a time, with a pause in which all nodes do their part.
func compareSingles(small, large *sized) {
	const count, pause = 5, 300 * time.Millisecond
	change := func(s *sized, route string, request any) error {
		_, err := s.Client().Do(s.b.Context(), route, request, &api.Key{})
		return err
	}
	compare("create", small, large, func(s *sized) float64 {
		return s.costOf(count, pause, func() error { s.made++; return s.create(s.Client(), s.made-1) })
	})
	compare("rotate", small, large, func(s *sized) float64 {
		return s.costOf(count, pause, func() error { return change(s, api.KeyRotate, api.KeyRequest{Key: s.anyKey()}) })
	})
	compare("destroy", small, large, func(s *sized) float64 {
		return s.costOf(count, pause, func() error {
			s.deleted++
			return change(s, api.KeyDelete, api.KeyDeleteRequest{Key: keyName(s.deleted - 1), AfterSeconds: new(int64(0))})
		})
	})
}

// anyKey returns a key that is not deleted, and will not be.
func (s *sized) anyKey() string {
	const spared = 100
	return keyName(spared + rand.N(s.made-spared))
}

// compareReads asks after a change, so that no answer is one that the node has kept.
func compareReads(small, large *sized) {
	afterChange := func(call func(*sized) error) func(*sized) float64 {
		return func(s *sized) float64 {
			s.made++
			must(s.b, s.create(s.Client(), s.made-1))
			time.Sleep(300 * time.Millisecond)
			return s.costOf(20, 0, func() error { return call(s) })
		}
	}
	compare("cluster status", small, large, afterChange(func(s *sized) error { _, _, err := s.Client().Status(s.b.Context()); return err }))
	compare("/metrics", small, large, afterChange(func(s *sized) error { _, err := s.Nodes[0].Metrics(s.b.Context()); return err }))

	modules, _ := filepath.Glob("/usr/lib/*/pkcs11/p11-kit-client.so") // the pattern is valid
	if len(modules) == 0 {
		large.b.Fatal("p11-kit's module is missing: make deps")
	}
	dirs, agents := map[*sized]string{}, map[*sized]int{}
	for _, s := range []*sized{small, large} {
		dirs[s], agents[s] = startAgent(s.b, s.Cluster, s.Nodes[0])
	}
	for _, by := range []string{"label", "id"} {
		compare("PKCS #11 search by "+by+", with the agent", small, large, func(s *sized) float64 {
			const count = 10
			before := processorTime(s.b, agents[s])
			nodes := s.costOf(count, 0, func() error {
				value := s.anyKey()
				if by == "id" {
					value = fmt.Sprintf("%x", value+"@1")
				}
				c := exec.Command("pkcs11-tool", "--module", modules[0], "--read-object", "--type", "pubkey", "--"+by, value)
				c.Env = append(os.Environ(), "P11_KIT_SERVER_ADDRESS=unix:path="+filepath.Join(dirs[s], "pkcs11"))
				if out, err := c.CombinedOutput(); err != nil {
					return fmt.Errorf("%w: %s", err, out)
				}
				return nil
			})
			return nodes + 1000*(processorTime(s.b, agents[s])-before).Seconds()/count
		})
	}
}

// showWhileCreating compares how long a key takes to be shown with and without one new key each 300 ms.
func (s *sized) showWhileCreating() {
	c, last := s.Client(s.Nodes[0]), s.made
	var took [2][]float64
	for round := range 10 {
		creates := round % 2
		var creating errgroup.Group
		creating.Go(func() error {
			for range 10 * creates {
				if err := s.create(s.Client(), last); err != nil {
					return err
				}
				last++
				time.Sleep(300 * time.Millisecond)
			}
			return nil
		})
		for end := time.Now().Add(3 * time.Second); time.Now().Before(end); time.Sleep(2 * time.Millisecond) {
			began := time.Now()
			_, err := c.Do(s.b.Context(), api.KeyShow, api.KeyQuery{Key: s.anyKey()}, &api.Key{})
			must(s.b, err)
			took[creates] = append(took[creates], 1000*time.Since(began).Seconds())
		}
		must(s.b, creating.Wait())
	}
	s.made = last
	p99 := func(values []float64) float64 { slices.Sort(values); return values[len(values)*99/100] }
	figure("p99 of showing a key, ms: idle, while keys are made, ratio", "%.1f  %.1f  %.2f", p99(took[0]), p99(took[1]), p99(took[1])/p99(took[0]))
}

// signSpread compares signatures by keys that are drawn from all with signatures by one key.
func (s *sized) signSpread() {
	const count = 5000
	clients, one := clientsOf(s.Cluster, s.Nodes[0], 8), s.anyKey()
	cost := func(key func() string) float64 {
		return measureCost(s.Cluster, s.b, count, func() {
			spread(s.b, clients, count, func(c *client.Client, _ int) error { return sign(s.b.Context(), c, key()) })
		}).processor
	}
	var same, all, ratios []float64
	for range 5 {
		o, a := cost(func() string { return one }), cost(s.anyKey)
		same, all, ratios = append(same, o), append(all, a), append(ratios, a/o)
	}
	figure("signature, µs of processor time: one key, all keys, ratio", "%.0f  %.0f  %.2f", median(same), median(all), median(ratios))
}

func (s *sized) memory(when string, empty memory) {
	m := settledMemory(s.Nodes[0], s.b)
	figure("memory of a node "+when+": MiB, KiB for each key, highest MiB", "%.0f  %.2f  %.0f",
		m.anonymous/1024, (m.anonymous-empty.anonymous)/float64(s.made), m.peak/1024)
}

// nodectl runs a command in a process of its own, and prints how long it took and its highest memory.
func (s *sized) nodectl(what string, args ...string) {
	c, began := nodectlCommand(s.b, s.Cluster, args...), time.Now()
	var said strings.Builder
	c.Stderr = &said
	must(s.b, c.Start())
	ended, highest := make(chan error), 0.0
	go func() { ended <- c.Wait() }()
	for {
		select {
		case err := <-ended:
			if err != nil {
				s.b.Fatalf("nodectl %v: %v\n%s", args, err, &said)
			}
			figure(what+": s, MiB of nodectl", "%.1f  %.0f", time.Since(began).Seconds(), highest/1024)
			return
		case <-time.After(20 * time.Millisecond): // what wait4 reports would include the memory of this process
			if m, err := readMemory(c.Process.Pid); err == nil {
				highest = max(highest, m.peak)
			}
		}
	}
}

func (s *sized) listAndBackUp() {
	s.nodectl("key list", "key", "list")
	s.nodectl("cluster backup", "cluster", "backup", "--out", s.Path("backup"))
	size := func(root string) (sum float64) {
		must(s.b, filepath.Walk(root, func(_ string, info os.FileInfo, err error) error {
			if err == nil && info.Mode().IsRegular() {
				sum += float64(info.Size()) / (1 << 20)
			}
			return nil // a node replaces files
		}))
		return sum
	}
	n := s.Nodes[0]
	figure("MiB: backup, data folder, audit records in it, device", "%.0f  %.0f  %.0f  %.0f",
		size(s.Path("backup")), size(n.File("")), size(n.File("audit")), size(n.DevicePath()))
}

// awaitSignature waits until a node signs in its own device, with the newest key. It has no time limit of its own.
func (s *sized) awaitSignature(n *proctest.Node) {
	for c := s.NewClient(n); ; time.Sleep(20 * time.Millisecond) {
		var signed api.SignResponse
		request := api.SignRequest{Key: keyName(s.made - 1), Inputs: [][]byte{benchDigest[:]}, Hash: api.SHA256, Here: true}
		if _, err := c.Do(s.b.Context(), api.KeySign, request, &signed); err == nil {
			return
		}
		if !proctest.IsOpen(n.Exited) {
			s.b.Fatalf("%s has ended:\n%s", n.Name, n.LogTail())
		}
	}
}

func (s *sized) restart(empty memory) {
	n := s.Nodes[0]
	n.Stop()
	began := time.Now()
	n.Start()
	s.awaitSignature(n)
	figure("restart until the node signs: s, s of processor time", "%.1f  %.1f", time.Since(began).Seconds(), processorTime(s.b, n.Cmd.Process.Pid).Seconds())
	s.awaitProven(n)
	figure("until it has proven every key: s", "%.0f", time.Since(began).Seconds())
	s.memory("after that", empty)
}

func (s *sized) replaceDevice() {
	n := s.Nodes[1]
	n.LoseDevice()
	awaitDevice(s.Cluster, s.b, n, func(d *api.DeviceDetails) bool { return d.KCV == "" && d.Keys == 0 && d.UnknownObjects == 0 })
	s.Eventually("the node has caught up", func(ctx context.Context) error {
		_, _, err := s.Client(n).Status(ctx)
		return err
	})
	began := time.Now()
	s.Nodectl(nil, "--timeout", "1h", "device", "replace", "--node", n.Name, "--reason", "the card broke", "--wait")
	s.awaitSignature(n)
	s.awaitProven(n)
	figure("a blank device has every key again: s", "%.0f", time.Since(began).Seconds())
}

// join lets a fourth node join, and removes it again.
func (s *sized) join() {
	n := s.Add("node-4")
	n.AwaitUnsealed()
	began := time.Now()
	s.Join(n)
	s.Nodes = append(s.Nodes, n)
	s.AwaitVoters()
	figure("a new node votes: s", "%.0f", time.Since(began).Seconds())
	s.Nodectl(nil, "cluster", "remove", n.Name, "--yes")
	n.Kill()
	s.Nodes = s.Nodes[:3]
}

// restore restores the backup at all nodes.
func (s *sized) restore() {
	for _, n := range s.Nodes {
		n.Stop()
	}
	plan, signature := s.Path("plan.json"), s.Path("alice.sig")
	at := func(n *proctest.Node, more ...string) []string {
		return append([]string{"cluster", "restore", s.Path("backup"), "--config", n.Config(), "--plan", plan}, more...)
	}
	s.nodectl("the plan of a restore", at(s.Nodes[0], "--accept-loss", "--known", strconv.Itoa(100*s.made), "--reason", "all logs lost")...)
	s.Nodectl(nil, "operator", "sign", plan, "--out", signature, "--yes")
	for _, n := range s.Nodes {
		s.nodectl("the restore at "+n.Name, at(n, "--signature", signature, "--yes")...)
	}
	began := time.Now()
	for _, n := range s.Nodes {
		n.Start()
	}
	for _, n := range s.Nodes {
		s.awaitSignature(n)
	}
	figure("all nodes started after it, until each signs: s", "%.1f", time.Since(began).Seconds())
	if status, _, err := s.Client().Status(s.b.Context()); err != nil || status.Keys.Keys != s.made {
		s.b.Errorf("%d of %d keys: %v", status.Keys.Keys, s.made, err)
	}
}

// BenchmarkApprovedUses signs 5,000 digests with a key whose rule demands an approval for each. It compares the
// processor time of three nodes for the last 200 with that for the first 200 in another cluster, by turns.
func BenchmarkApprovedUses(b *testing.B) {
	const uses, compared = 5000, 200
	fresh, used := startSized(b), startSized(b)
	for _, s := range []*sized{fresh, used} {
		s.CreateKey("ruled")
		s.Nodectl(nil, "key", "rule", "set", "ruled", "--approvals", "1", "--reason", "benchmark")
	}
	for range uses - compared {
		must(b, used.approvedUse())
	}
	compare("approved use: first, 5,000th", fresh, used, func(s *sized) float64 { return s.costOf(compared/5, 0, s.approvedUse) })
	b.ReportMetric(0, "ns/op")
}

func (s *sized) approvedUse() error {
	ctx, c := s.b.Context(), s.Client(s.Nodes[0])
	s.made++
	digest := sha256.Sum256([]byte(keyName(s.made)))
	request := api.SignRequest{Key: "ruled", Inputs: [][]byte{digest[:]}, Hash: api.SHA256}
	_, err := c.Do(ctx, api.KeySign, request, &api.SignResponse{})
	var refused *api.Error
	if !errors.As(err, &refused) || refused.Pending == nil {
		return fmt.Errorf("a signature without its approval: %v", err)
	}
	var ceremony api.Ceremony
	if _, err := c.Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: refused.Pending.Ceremony}, &ceremony); err != nil {
		return err
	}
	signature, err := fsm.SignMessage(s.Key, fsm.DomainApproval, ceremony.Open)
	if err != nil {
		return err
	}
	public, err := x509.MarshalPKIXPublicKey(s.Key.Public())
	if err != nil {
		return err
	}
	approval := api.CeremonySignRequest{ID: ceremony.ID, Operator: fsm.FingerprintOf(public).String(), Signature: signature}
	if _, err := c.Do(ctx, api.CeremonyApprove, approval, &ceremony); err != nil {
		return err
	}
	_, err = c.Do(ctx, api.KeySign, request, &api.SignResponse{})
	return err
}
