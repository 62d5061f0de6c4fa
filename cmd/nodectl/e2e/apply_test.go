package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestApply(t *testing.T) {
	testtier.Long(t)
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d")), "testdata/apply")
}

func TestComputedNames(t *testing.T) {
	testtier.Long(t)
	scripts(t, proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d"), "--nodes", "1"), "testdata/names")
}

// writeApplyFile writes a file in which each client has a limit and ten keys with schedules, one of them with a rule.
func writeApplyFile(b *testing.B, p *proctest.Cluster, count int) string {
	var clients, keys, rules strings.Builder
	for i := range count {
		name := fmt.Sprint("app", i)
		p.Nodectl(nil, "client", "new", "--out", p.Path(name))
		fmt.Fprintf(&clients, "  %s: {public: %[1]s.pub, verbs: [sign, list], prefixes: [%[1]s/], "+
			"limits: {%[1]s/*: {rate: 5/s}}}\n", name)
		fmt.Fprintf(&rules, "  %s/0: {approvals: 1, approvers: [second]}\n", name)
		for k := range 10 {
			fmt.Fprintf(&keys, "  %s/%d: {type: ecdsa-p256, rotate-every: 90d}\n", name, k)
		}
	}
	content := fmt.Appendf(nil, "clients:\n%skeys:\n%srules:\n%sversion: 1\n", &clients, &keys, &rules)
	if err := os.WriteFile(p.Path("file.yaml"), content, 0o600); err != nil {
		b.Fatal(err)
	}
	return p.Path("file.yaml")
}

// BenchmarkApply applies a file to three nodes under dual control, with two operators. Run it with -benchtime 1x.
func BenchmarkApply(b *testing.B) {
	for _, clients := range []int{50, 100} {
		b.Run(fmt.Sprintf("keys=%d/clients=%d", 10*clients, clients), func(b *testing.B) {
			p := proctest.StartCluster(b, 3)
			second, plan, file := p.Path("second.pem"), p.Path("plan"), writeApplyFile(b, p, clients)
			p.Nodectl(nil, "person", "new", "second", "--dir", p.Dir, "--no-passphrase")
			p.Nodectl(nil, "operator", "add", p.Path("second.person"), "--approvals", "1", "--wait")
			p.Nodectl(nil, "operator", "policy", "--approvals", "2", "--dual-control", "--wait")
			before := clusterTime(b, p)
			b.ResetTimer()
			var author sync.WaitGroup
			author.Go(func() {
				if code, _, said := p.Try(nil, "apply", file, "--yes", "--plan-out", plan); code != 0 {
					b.Error(said[max(0, len(said)-500):])
				}
			})
			p.Eventually("the plan", func(context.Context) error { _, err := os.Stat(plan); return err })
			if code, _, said := p.Try(nil, "--key", second, "approve", plan, "--yes"); code != 0 {
				b.Error(said[max(0, len(said)-500):])
			}
			author.Wait()
			b.StopTimer()
			b.ReportMetric((clusterTime(b, p) - before).Seconds(), "node-cpu-s/op")
			began := time.Now()
			p.Nodectl(nil, "apply", file, "--diff")
			b.ReportMetric(time.Since(began).Seconds(), "s/diff")
		})
	}
}

func TestNothingToDoNeedsAMajority(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	file, backup := p.Path("file.yaml"), p.Path("backup")
	if err := os.WriteFile(file, []byte("keys: {k: {type: aes-256}}\nversion: 1\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if code, _, said := p.Try(nil, "apply", file, "--yes"); code != 0 || !strings.Contains(said, "may not be backed up") {
		t.Fatalf("exit %d: %s", code, said)
	}
	p.Nodectl(nil, "key", "rotate", "k")
	p.Nodectl(nil, "key", "rotate", "k")
	p.Nodectl(nil, "client", "new", "--out", p.Path("outside.pem"))
	p.Nodectl(nil, "cluster", "backup", "--out", backup)
	commands := [][]string{
		{"key", "import", "outside", p.Path("outside.pem"), "--yes"},
		{"key", "rule", "set", "ca", "--approvals", "1", "--if-changed"},
		{"client", "add", "--name", "web", "--token", "--out", p.Path("web"), "--prefix", "k", "--verbs", "list",
			"--valid-for", "1d"},
		{"key", "delete", "k@1-2", "--yes"},
		{"apply", file, "--yes"},
		{"apply", file, "--diff"},
	}
	for _, args := range commands {
		p.Nodectl(nil, args...)
	}
	p.Nodes[1].Kill()
	p.Nodes[2].Kill()
	p.Nodes[0].AwaitHealth(func(h api.Health) bool { return !h.Quorum })
	for _, args := range append(commands, []string{"key", "import-backup", backup}) {
		if code, _, said := p.Try(nil, args...); code != api.ExitRetry {
			t.Errorf("%q: exit %d: %s", args, code, said)
		}
	}
}

func TestDiffWarnsOfChangesWithoutASafeOrder(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	p.Nodectl(nil, "client", "new", "--out", p.Path("a"))
	p.Nodectl(nil, "client", "new", "--out", p.Path("b"))
	apply := func(verb, client, flag string, want int) string {
		text := fmt.Sprintf(`clients:
  a: {public: a.pub, verbs: [%s], prefixes: [k]}
  b: {public: b.pub, verbs: [sign], prefixes: [k]}
keys: {k: {type: ecdsa-p256, clients: [%s]}}
version: 1
`, verb, client)
		if err := os.WriteFile(p.Path("file.yaml"), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		code, _, said := p.Try(nil, "apply", p.Path("file.yaml"), flag)
		if code != want {
			t.Fatalf("exit %d: %s", code, said)
		}
		return said
	}
	apply("sign", "a", "--yes", 0)
	for client, unsafe := range map[string]bool{"a": false, "b": true} {
		if said := apply("decrypt", client, "--diff", api.ExitDrift); strings.Contains(said, "one after the other") != unsafe {
			t.Errorf("the key is for %s: %s", client, said)
		}
	}
}

func TestAnExportAppliesToAnotherCluster(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	from, to := proctest.StartCluster(t, 1), proctest.StartCluster(t, 1)
	from.Nodectl(nil, "client", "new", "--out", from.Path("app.pem"))
	from.Nodectl(nil, "client", "new", "--out", from.Path("carol.pem"))
	from.Nodectl(nil, "client", "add", "--name", "web", "--token", "--valid-for", "1d", "--prefix", "k", "--verbs", "all")
	from.Nodectl(nil, "apply", "--yes", writeInput(from, "first.yaml", []byte(`policy: {dual-control: true}
clients:
  app: {public: app.pem.pub, verbs: all, prefixes: [k], limits: {k: {rate: 5/s}}}
  carol: {public: carol.pem.pub, role: approver}
  shop: {login: {issuer: i, audience: a, claims: {sub: s}, issuer-keys: app.pem.pub}, verbs: all, prefixes: [k]}
keys: {k: {type: ed25519, clients: [app]}, ca: {type: ed25519}}
rules: {ca: {approvals: 1, approvers: [carol]}}
version: 1`)))
	file := from.Path("export.yaml")
	from.Nodectl(nil, "export", "--out", file)
	for _, row := range [][2]string{{"--yes", "are for another cluster: web."}, {"--diff", "1 difference"}} {
		if code, _, said := to.Try(nil, "apply", file, row[0]); code != api.ExitDrift || !strings.Contains(said, row[1]) {
			t.Fatalf("exit %d: %s", code, said)
		}
	}
	to.Nodectl(nil, "--key", from.Path("app.pem"), "key", "sign", "k", "--in", file, "--out", to.Path("signature"))
}
