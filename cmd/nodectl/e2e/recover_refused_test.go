package e2e

import (
	"context"
	"crypto"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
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
		if info.Mode().IsRegular() && path != n.DevicePath() { // each login to the device writes its counter of attempts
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

// checkRefused checks that a restore fails for this reason, and changes no file of the held node n.
func checkRefused(p *proctest.Cluster, n *proctest.Node, code int, why string, args ...string) {
	p.T.Helper()
	before := fileHashes(n)
	wantRestoreRefusal(p, code, why, append(args, "--yes")...)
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

// startHeld starts a stopped node without Raft.
func startHeld(n *proctest.Node) {
	n.T.Helper()
	n.Hold()
	n.Start()
	n.AwaitHealth(func(h api.Health) bool { return h.Cause == api.CauseHeld })
}

// A restore that is refused changes nothing: afterwards the cluster runs as before.
func TestRefusedRestoresChangeNothing(t *testing.T) {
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
	first, second := p.Nodes[0], p.Nodes[1]

	// The cluster works, also without one of its members.
	if messages := p.MustFail(1, "node", "hold", "--config", first.Config()); !strings.Contains(messages, "stop the node first") {
		t.Errorf("holding a running node: %s", messages)
	}
	wantRestoreRefusal(p, 1, "has a leader", "--base", stale, "--accept-loss", "--yes")
	first.Stop()
	publics["later"] = p.CreateKey("later")
	wantRestoreRefusal(p, 1, "has a leader", "--lost", first.Name, "--yes")
	first.Restart()
	p.Nodectl(nil, "cluster", "backup", "--out", file)
	p.AwaitAgreement()

	for _, n := range p.Nodes {
		n.Stop()
		startHeld(n)
	}
	checkRefused(p, first, 2, "belongs to", "--base", foreign.Path("backup"), "--accept-loss")
	for what, bad := range damagedCopies(p, file) {
		checkRefused(p, first, 1, "the file is damaged or is not a backup", "--base", bad, "--accept-loss")
		if t.Failed() {
			t.Fatal("of a file with damage: ", what)
		}
	}
	before := fileHashes(first)
	p.Restore("--dry-run")
	if !maps.Equal(before, fileHashes(first)) {
		t.Error("a dry run has changed the files of a node")
	}
	for _, n := range p.Nodes {
		n.Stop()
		p.Nodectl(nil, "node", "hold", "--release", "--dir", n.File(""))
		n.Start()
	}

	// The only state is from before a change of the operators.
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
	first.LoseLog()
	startHeld(first)
	checkRefused(p, first, 1, "your cluster file has operator set 2", "--from", file, "--lost", "node-2,node-3", "--accept-loss")

	// The others need no restore.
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
