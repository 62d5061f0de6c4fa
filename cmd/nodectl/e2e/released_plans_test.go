package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// With nodes of a release and dual control, export, apply and node replace either work, or change nothing and name
// the upgrade. node-2 runs the release to the end.
func TestReleasedNodesCarryOutPlans(t *testing.T) {
	testtier.Programs(t, "git")
	t.Parallel()
	releasetest.Each(t, func(t *testing.T, r releasetest.Release) {
		if !r.Has(t, "node/api/rekey.go") {
			return // it has no dual control either
		}
		t.Parallel()
		p := withDualControl(proctest.StartCluster(t, 3, func(p *proctest.Cluster) { p.Program = r.Nodectl(t) }))
		p.Program = ""
		public, former := p.CreateKey("first"), dkekStatus(p.Cluster).KCV

		apply := p.applyCommand("app", "rules: {app/main: {approvals: 1, approvers: [alice]}}")
		keepsPlans := r.Has(t, "node/operator/plan.go")
		if !keepsPlans {
			p.start("plan", "approve", "0123456789abcdef")(1, "--plan-out")
		}
		p.approveByFile(apply...)
		p.Nodectl(nil, append(apply, "--diff")...)
		p.Nodectl(nil, "export", "--out", p.Path("export.yaml"))
		p.Nodectl(nil, "apply", p.Path("export.yaml"), "--diff", "--prune")
		p.Nodectl(nil, "client", "new", "--out", p.Path("web.pem"))
		for _, later := range []string{
			"keys: {another: {type: ed25519}, first: {type: ecdsa-p256, copies: 3}}",
			"clients: {web: {public: web.pem.pub, verbs: [sign], prefixes: [first], limits: {first: {rate: 5/s}}}}",
		} {
			file := writeInput(p.Cluster, "later.yaml", []byte(later+"\nversion: 1\n"))
			if keepsPlans {
				p.approveByFile("--key", p.Path("bob.pem"), "apply", file, "--yes")
			} else {
				p.changesNothing("cluster upgrade", "apply", file, "--yes")
			}
		}

		replace := p.loseNode(2, "node-4")
		if !keepsPlans {
			p.changesNothing("upgrade a member", replace...)
		}
		upgraded := p.Nodes[0]
		upgraded.Stop()
		upgraded.Program = ""
		upgraded.Start()
		p.awaitMember(upgraded, "is upgraded", func(m api.Member) bool { return m.Reachable && m.ReadsTo == fsm.CommandVersion })
		p.approveByFile(replace...)
		p.AwaitReady()

		stolen := append(p.loseNode(0, "node-5"), "--stolen")
		for _, name := range []string{"carol", "dave"} {
			mustRun(t, `cd "$1"; "$2" person new "$3" --no-passphrase`, p.Dir, realBinary(t), name)
			stolen = append(stolen, p.Path(name+".person"))
		}
		p.approveByFile(stolen...)
		p.approveByFile(append(stolen, "--retire")...)
		now := dkekStatus(p.Cluster)
		if now.Rekey.FormerKCV != former || now.Rekey.Step != api.RekeyDone || len(now.Holders) != 3 {
			t.Errorf("the DKEK is %+v", now)
		}
		p.start("dkek", "check", p.Path("carol.escrow"), "--identity", p.Path("carol.key"))(0, now.KCV)
		p.AwaitAgreement()
		p.AwaitSignature(p.Nodes[1], "first", public)
	})
}

// approveByFile runs a command of bob, whose plan alice gets as a file.
func (p planCluster) approveByFile(args ...string) {
	p.T.Helper()
	file := filepath.Join(p.T.TempDir(), "plan")
	author := p.start(append(args, "--plan-out", file)...)
	p.Eventually("the plan's file", func(context.Context) error { _, err := os.Stat(file); return err })
	approver := p.start("plan", "approve", file, "--yes", "--dir", filepath.Dir(file))
	author(0, "is done")
	approver(0, "is done")
}

// loseNode kills a node, and prepares a new one in its place. It returns bob's command line for the replacement.
func (p planCluster) loseNode(i int, name string) []string {
	p.T.Helper()
	lost, spare := p.Nodes[i], p.Add(name)
	lost.Kill()
	spare.AwaitUnsealed()
	code := p.Nodectl(nil, "node", "setup", "--config", spare.Config(), "--cluster", p.Path("cluster.json"))
	p.awaitMember(lost, "is missed", func(m api.Member) bool { return !m.Leader && !m.Reachable })
	p.Nodes[i] = spare
	return []string{
		"--key", p.Path("bob.pem"), "node", "replace", lost.Name, "--with", strings.TrimSpace(code),
		"--dir", p.Dir, "--yes",
	}
}

// awaitMember waits until the cluster could fill a device, and its status says this of a member.
func (p planCluster) awaitMember(n *proctest.Node, what string, is func(api.Member) bool) {
	p.T.Helper()
	p.Eventually(n.Name+" "+what, func(ctx context.Context) error {
		st, _, err := p.Client().Status(ctx)
		found := slices.ContainsFunc(st.Members, func(m api.Member) bool { return m.Name == n.Name && is(m) })
		if err == nil && !(found && st.Quorum && st.Restore.Possible) {
			err = fmt.Errorf("%+v", st)
		}
		return err
	})
}

// changesNothing runs a command that must fail with this text, and leave no audit record of an operator.
func (p planCluster) changesNothing(text string, args ...string) {
	p.T.Helper()
	records := func() string {
		return p.Nodectl(nil, "audit", "--actor", "alice") + p.Nodectl(nil, "audit", "--actor", "bob")
	}
	before := records()
	if !strings.Contains(before, "key.create") {
		p.T.Fatalf("the audit records lack the first key:\n%s", before)
	}
	p.start(args...)(1, text)
	if after := records(); after != before {
		p.T.Errorf("the audit records were\n%s\nand are\n%s", before, after)
	}
}
