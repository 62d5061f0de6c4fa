package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// upgradeClients is how many clients use keys all the time.
	upgradeClients = 2
	// upgradeCreates and upgradeUses are how many creates and uses must be acknowledged between
	// two steps.
	upgradeCreates, upgradeUses = 2, 20
)

// The nodes of a cluster of a released version are upgraded to this one, one after the other,
// while clients make and use keys. Nodes of both versions deal new shares. No key is lost.
func TestReleasedClusterIsUpgraded(t *testing.T) {
	eachRelease(t, func(t *testing.T, r release) {
		if testing.Short() {
			t.Skip("takes long: in a short run only TestKillsUnderLoad has processes")
		}
		old := r.build()
		p := startProcesses(t, 3, func(p *processes) { p.program = old })
		l := newLedger(t)
		stop := p.load(seedOf(t), l, upgradeClients, nil)
		l.goesOn(p)
		for i, n := range p.nodes {
			n.stop()
			n.program = ""
			n.start()
			n.awaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
			l.goesOn(p)
			if i == 0 {
				p.nodectl(nil, "--timeout", settleTime.String(), "dkek", "reshare", "--reason", "half way")
				l.goesOn(p)
			}
		}
		stop()
		t.Log(l)
		p.awaitNewestVersion()
		l.states(p)
		l.revive(p)
		keys := p.agree()
		l.compare(keys)
		l.everyKeyAnswers(p)
		p.noOrphans(keys)
	})
}

func (p *processes) awaitNewestVersion() {
	p.t.Helper()
	p.eventually("the cluster uses all that this version knows", func(ctx context.Context) error {
		status, _, err := p.client().Status(ctx)
		if err == nil && status.CommandVersion != fsm.CommandVersion {
			err = fmt.Errorf("command version %d", status.CommandVersion)
		}
		return err
	})
}

// goesOn waits until clients have made and used enough further keys.
func (l *ledger) goesOn(p *processes) {
	p.t.Helper()
	count := func() (creates, uses int) {
		l.mu.Lock()
		defer l.mu.Unlock()
		return l.acts[actCreate], l.signed
	}
	creates, uses := count()
	p.eventually("clients make and use keys", func(context.Context) error {
		if c, u := count(); c < creates+upgradeCreates || u < uses+upgradeUses {
			return fmt.Errorf("%d keys made, and %d uses", c-creates, u-uses)
		}
		return nil
	})
}

// build returns nodectl of the released version, built from the history of this checkout. It
// keeps the program in the folder bin for later runs.
func (r release) build() (program string) {
	r.t.Helper()
	commit, source := filepath.Base(r.folder), r.t.TempDir()
	folder, err := filepath.Abs("../../bin/released")
	if err != nil {
		r.t.Fatal(err)
	}
	program = filepath.Join(folder, commit)
	if _, err := os.Stat(program); err == nil {
		return program
	}
	var said bytes.Buffer
	archive := exec.Command("git", "-C", "../..", "archive", "--format=tar", commit)
	archive.Stderr = &said
	content, err := archive.Output()
	if err != nil {
		r.t.Fatalf("the test runs a build of %s, which is not in the history of this checkout: fetch all of it (git fetch --unshallow): %v\n%s", commit, err, said.Bytes())
	}
	if err := untar(bytes.NewReader(content), source); err != nil {
		r.t.Fatal(err)
	}
	if err := os.MkdirAll(folder, 0o755); err != nil {
		r.t.Fatal(err)
	}
	// Without -trimpath, which would compile the standard library and all modules once more.
	unfinished := fmt.Sprintf("%s.%d", program, os.Getpid())
	build := exec.Command("go", "build", "-o", unfinished, "./cmd/nodectl")
	build.Dir = source
	if out, err := build.CombinedOutput(); err != nil {
		r.t.Fatalf("go build of %s: %v\n%s", commit, err, out)
	}
	if err := os.Rename(unfinished, program); err != nil {
		r.t.Fatal(err)
	}
	return program
}
