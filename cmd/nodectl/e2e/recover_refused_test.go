package e2e

import (
	"context"
	"crypto"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// fileHashes returns all files on a node's machine: their modes and a hash of their content, by
// path.
func fileHashes(n *proctest.Node) map[string]string {
	n.T.Helper()
	files := map[string]string{}
	err := filepath.WalkDir(n.Dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		files[path] = info.Mode().String()
		if info.Mode().IsRegular() {
			content, err := os.ReadFile(path)
			files[path] += fmt.Sprintf(" %x", sha256.Sum256(content))
			return err
		}
		return nil
	})
	if err != nil || len(files) < 10 {
		n.T.Fatalf("%d files: %v", len(files), err)
	}
	return files
}

// checkRefused checks that a command on a stopped node fails for this reason, and changes no file of
// the node.
func checkRefused(p *proctest.Cluster, n *proctest.Node, why string, args ...string) (said string) {
	p.T.Helper()
	before := fileHashes(n)
	args = append(args, "--config", n.Config())
	code, _, said := p.Try(nil, args...)
	if code != api.ExitFailed || !strings.Contains(said, why) {
		p.T.Errorf("nodectl %s: exit %d, want %q\n%s", strings.Join(args, " "), code, why, said)
	}
	after := fileHashes(n)
	for _, path := range slices.Sorted(maps.Keys(after)) {
		if after[path] != before[path] {
			p.T.Errorf("refused for %q, and %s is\n%s and was\n%s", why, path, after[path], before[path])
		}
		delete(before, path)
	}
	for path := range before {
		p.T.Errorf("refused for %q, and %s is gone", why, path)
	}
	return said
}

// checkNoPlan is refused for a command that would write a plan. It checks that there is none.
func checkNoPlan(p *proctest.Cluster, n *proctest.Node, why string, args ...string) (said string) {
	p.T.Helper()
	plan := p.Path("rejected.json")
	said = checkRefused(p, n, why, append(args, "--reason", "rejected", "--plan", plan)...)
	if _, err := os.Lstat(plan); !errors.Is(err, fs.ErrNotExist) {
		p.T.Errorf("there is a plan: %v", err)
	}
	return said
}

// signedPlan makes and signs a plan at a stopped node. It returns the flags that carry it out.
func signedPlan(p *proctest.Cluster, n *proctest.Node, name string, args ...string) []string {
	p.T.Helper()
	plan, signature := p.Path(name+".json"), p.Path(name+".sig")
	p.Nodectl(nil, append(args, "--config", n.Config(), "--reason", name, "--plan", plan)...)
	p.Nodectl(nil, "approve", plan, "--out", signature, "--yes")
	return []string{"--plan", plan, "--signature", signature, "--yes"}
}

// isBehind reports whether the other one of two survivors has a newer log than a stopped node.
// The last leader may have entries that no other node has.
func isBehind(p *proctest.Cluster, n *proctest.Node, args ...string) bool {
	p.T.Helper()
	code, _, said := p.Try(nil, append(args, "--config", n.Config(), "--plan", p.Path("rejected.json"))...)
	if code != api.ExitFailed {
		p.T.Fatalf("exit %d\n%s", code, said)
	}
	return strings.Contains(said, "has a newer Raft log")
}

// damagedCopies returns damaged copies of a file, by the kind of damage.
func damagedCopies(p *proctest.Cluster, file string) map[string]string {
	p.T.Helper()
	content, err := os.ReadFile(file)
	if err != nil {
		p.T.Fatal(err)
	}
	flipped := func(at int) []byte {
		other := slices.Clone(content)
		other[at] ^= 1
		return other
	}
	paths := map[string]string{}
	for name, other := range map[string][]byte{
		"first bit": flipped(0), "a bit in the middle": flipped(len(content) / 2), "last bit": flipped(len(content) - 1),
		"cut off": content[:len(content)-1], "half": content[:len(content)/2], "empty": nil, "a byte more": append(slices.Clone(content), 0),
	} {
		paths[name] = p.Path(strings.ReplaceAll(name, " ", "-"))
		if err := os.WriteFile(paths[name], other, 0o600); err != nil {
			p.T.Fatal(err)
		}
	}
	return paths
}

// Commands that must not run on a stopped node are refused before they change anything:
// afterwards the cluster runs as before.
func TestRefusedRecoveriesAndRestoresChangeNothing(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	foreign := proctest.StartCluster(t, 1)
	foreign.Nodectl(nil, "cluster", "backup", "--out", foreign.Path("backup"))
	foreign.Nodes[0].Kill()

	p := proctest.StartCluster(t, 3)
	publics := map[string]crypto.PublicKey{"early": p.CreateKey("early")}
	stale, file := p.Path("stale.backup"), p.Path("fresh.backup")
	p.Nodectl(nil, "cluster", "backup", "--out", stale)
	publics["late"] = p.CreateKey("late")
	p.AwaitAgreement()
	first, second, third := p.Nodes[0], p.Nodes[1], p.Nodes[2]
	recovery, restore := []string{"cluster", "recover"}, []string{"cluster", "restore"}
	with := func(command []string, more ...string) []string { return slices.Concat(command, more) }

	// Other members still run.
	first.Stop()
	checkNoPlan(p, first, "node-2 responds at", with(recovery, "--lost", "node-2", "--lost", "node-3")...)
	checkNoPlan(p, first, "the cluster needs no restore", with(restore, stale, "--accept-loss")...)
	second.Stop()
	checkNoPlan(p, first, "node-2 does not respond at", with(recovery, "--lost", "node-3")...)
	third.Stop()
	// A node that stops before the others can hear of an entry that it no longer stores.
	without := signedPlan(p, first, "without", with(recovery, "--lost", "node-2", "--lost", "node-3", "--accept-loss")...)
	gives := signedPlan(p, first, "gives", with(restore, stale, "--accept-loss")...)
	third.Start()
	lastEntry(third)
	stopped, runs := second, third
	for tries := 0; isBehind(p, stopped, with(recovery, "--lost", "node-1")...); tries++ {
		if tries == 10 {
			t.Fatal("of two survivors the one that is stopped last is always behind")
		}
		stopped.Start()
		lastEntry(stopped)
		runs.Kill() // a node that is stopped properly hands over leadership, and the other one writes that to its log
		stopped, runs = runs, stopped
	}
	checkNoPlan(p, stopped, "2 of 3 voters are left, which is a quorum", with(recovery, "--lost", "node-1")...)
	if runs == second {
		second.Stop()
		third.Start()
		lastEntry(third)
	}
	checkRefused(p, first, "node-3 responds at", with(recovery, without...)...)
	checkRefused(p, first, "the cluster needs no restore", with(restore, with([]string{stale}, gives...)...)...)

	// The cluster goes on, and then has more entries than the signed plan gives up.
	first.Start()
	second.Start()
	p.AwaitReady()
	publics["later"] = p.CreateKey("later")
	p.Nodectl(nil, "cluster", "backup", "--out", file)
	p.AwaitAgreement()
	for _, n := range p.Nodes {
		n.Stop()
	}
	checkRefused(p, first, "create a new plan", with(recovery, without...)...)
	checkRefused(p, first, "operators approved a loss of only", with(restore, with([]string{stale}, gives...)...)...)
	checkNoPlan(p, first, "--accept-loss", with(restore, stale)...)
	carry := signedPlan(p, first, "carry", with(restore, file, "--accept-loss")...)
	checkRefused(p, first, "not created for this backup", with(restore, with([]string{stale}, carry...)...)...)
	checkNoPlan(p, first, "the backup belongs to cluster", with(restore, foreign.Path("backup"), "--accept-loss")...)
	checkRefused(p, first, "the backup belongs to cluster", with(restore, with([]string{foreign.Path("backup")}, carry...)...)...)
	for what, bad := range damagedCopies(p, file) {
		checkNoPlan(p, first, "the file is damaged or is not a backup", with(restore, bad, "--accept-loss")...)
		checkRefused(p, first, "the file is damaged or is not a backup", with(restore, with([]string{bad}, carry...)...)...)
		if t.Failed() {
			t.Fatal("of a file with damage: ", what)
		}
	}

	// The backup is from before a change of the operators.
	for _, n := range p.Nodes {
		n.Start()
	}
	p.AwaitReady()
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "operator", "add", p.Path("bob.person"), "--reason", "one more")
	p.Eventually("every node believes the new set", func(ctx context.Context) error {
		for _, n := range p.Nodes {
			var set api.OperatorSet
			if _, err := p.Client(n).Do(ctx, api.OperatorList, nil, &set); err != nil || set.Number != 2 {
				return fmt.Errorf("%s: %+v, %v", n.Name, set, err)
			}
		}
		return nil
	})
	p.Nodectl(nil, "cluster", "refresh")
	for _, n := range p.Nodes {
		n.Stop()
	}
	for _, name := range []string{"later", "backups"} { // both have the signed change
		if err := os.RemoveAll(filepath.Join(first.Dir, "data", name)); err != nil {
			t.Fatal(err)
		}
	}
	checkNoPlan(p, first, "the backup has operator set 1, but the current set is 2", with(restore, file, "--accept-loss")...)
	checkRefused(p, first, "the backup has operator set 1, but the current set is 2", with(restore, with([]string{file}, carry...)...)...)

	// A member's log is lost. The others need no restore, and the member's other files stay.
	first.LoseLog()
	checkNoPlan(p, first, "this node's Raft log is missing", with(recovery, "--lost", "node-2", "--lost", "node-3")...)
	for _, n := range p.Nodes[1:] {
		n.Start()
	}
	for _, n := range p.Nodes[1:] {
		n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
	}
	for name, public := range publics {
		p.AwaitSignature(second, name, public)
	}
}
