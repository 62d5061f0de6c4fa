//go:build rig

package rig

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/mutant"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// upgraded installs a program on every node that reads one more version of commands. The
// cluster uses that version from then on.
func (r *rig) upgraded(*proctest.Node) func() {
	r.T.Helper()
	r.rolling(func(n *proctest.Node) { r.install(n, r.next) })
	r.Eventually("the command version is raised", func(ctx context.Context) error {
		if _, err := r.Client().Do(ctx, api.ClusterUpgrade, api.UpgradeRequest{}, nil); err != nil {
			return err
		}
		if now := r.version(); now != r.reads {
			return fmt.Errorf("it is %d", now)
		}
		return nil
	})
	return nil
}

func (r *rig) version() (version uint64) {
	r.T.Helper()
	r.Eventually("a node tells its command version", func(ctx context.Context) error {
		status, _, err := r.Client().Status(ctx)
		version = status.CommandVersion
		return err
	})
	return version
}

// build builds a program that reads this version of commands, with these tags in addition to
// pkcs11.
func (r *rig) build(name string, version uint64, tags ...string) (program string) {
	r.T.Helper()
	const source = "../../../../fsm/command.go"
	content, err := os.ReadFile(source)
	if err != nil {
		r.T.Fatal(err)
	}
	line := fmt.Sprintf("const CommandVersion = %d\n", fsm.CommandVersion)
	if strings.Count(string(content), line) != 1 {
		r.T.Fatalf("%s has no line %q", source, line)
	}
	text := strings.Replace(string(content), line, fmt.Sprintf("const CommandVersion = %d\n", version), 1)
	overlay, err := mutant.Overlay(r.T.TempDir(), source, text)
	if err != nil {
		r.T.Fatal(err)
	}
	return buildNode(r.T, r.Path(name), overlay, tags...)
}

// buildNode builds a program for the rig's machines as make rig-up does, with an overlay that
// replaces a source file.
func buildNode(t testing.TB, program, overlay string, tags ...string) string {
	t.Helper()
	order(t, nil, "env", "GOEXPERIMENT=runtimesecret", "go", "build", "-modfile=../../../../dev/newest/newest.mod", "-trimpath", "-overlay", overlay,
		"-tags", strings.Join(append(tags, "pkcs11"), ","), "-o", program, "../..")
	return program
}

// install installs another program on a machine, for its next start. If there is a setting, it
// is an environment variable for the program.
func (r *rig) install(n *proctest.Node, program string, setting ...string) {
	r.T.Helper()
	file, err := os.Open(program)
	if err != nil {
		r.T.Fatal(err)
	}
	defer file.Close()
	r.machines.sh(n, fmt.Sprintf(`mkdir -p /beside/bin
cd /beside/bin
cat >program.new
mv program.new program
printf '#!/bin/sh\nexec env %s /beside/bin/program "$@"\n' >nodectl
chmod 755 program nodectl
chown -R --reference=/beside .
setcap cap_ipc_lock=+ep program || :`, strings.Join(setting, " ")), file)
}

// clockWrong starts a node with a program that can use a wrong clock.
func (r *rig) clockWrong(n *proctest.Node) func() {
	seconds := 120 - 240*r.rng.IntN(2)
	r.machines.stop(n)
	r.machines.sh(n, "cd /beside && rm -rf kept && { [ ! -d bin ] || mv bin kept; }", nil)
	r.install(n, r.patched, "KEYCUSTODIAN_CLOCK=/beside/clock")
	r.machines.start(n)
	r.awaitNode(n)
	r.machines.at(n, "sh", "-c", fmt.Sprintf("echo %d >/beside/clock", seconds))
	return func() {
		r.machines.at(n, "rm", "/beside/clock")
		r.machines.stop(n)
		r.machines.sh(n, "cd /beside && rm -r bin && { [ ! -d kept ] || mv kept bin; }", nil)
		r.machines.start(n)
	}
}
