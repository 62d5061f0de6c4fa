package nodecmd

import (
	"context"
	"io"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/runcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func TestMain(m *testing.M) {
	testscript.Main(m, map[string]func(){"nodectl": func() {
		a := &cli.App{Streams: cli.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr}, Getenv: os.Getenv}
		a.Commands = func(a *cli.App, root *cobra.Command) {
			root.AddCommand(Command(a), runcmd.Command(a, daemon.Start), operatorcmd.PersonCommand(a), sealcmd.Command(a),
				clustercmd.Command(a), devicecmd.Command(a, nil), approvecmd.CeremonyCommand(a))
		}
		os.Exit(a.Run(context.Background(), os.Args[1:]))
	}, proctest.RouteCommand: proctest.RouteMain})
}

func TestNodeSetup(t *testing.T) {
	runScripts(t, "refusals", "printed_flags", "so_pin_placeholder", "again", "prompt", "replacement", "unmounted", "reseal")
}

func TestNodeSetupDropsNoSetting(t *testing.T) { runScripts(t, "edited", "copied", "running") }

func TestNodeSetupAddsAForgottenFlag(t *testing.T) { runScripts(t, "forgotten", "forgotten_seal") }

func TestNodeSetupAsksTheNodeAboutItsSink(t *testing.T) {
	testtier.Programs(t, "unshare")
	testtier.Root(t)
	runScripts(t, "readonly")
}

func TestClusterSetup(t *testing.T) { runScripts(t, "cluster", "cluster_dry_run") }

func TestSetupAfterAForgottenPassphrase(t *testing.T) { runScripts(t, "new_operator_keys") }

func TestUsedCardHintForAnExistingCluster(t *testing.T) {
	var s setup
	s.request.Cluster = "existing"
	hint := hints.ForError(s.checkUnused("DENK0100000", true, 1))
	if strings.Contains(hint, "add --adopt") || !strings.Contains(hint, "key-import.md") {
		t.Errorf("the hint must recommend an import instead of --adopt: %s", hint)
	}
}

func TestNodeSetupWithATPM(t *testing.T) {
	testtier.Programs(t, "swtpm", "systemd-creds")
	testtier.Root(t)
	runScripts(t, "tpm")
}

// runScripts gives each script a machine without a terminal. It has a free address in $FREE, and a used one in $BUSY.
func runScripts(t *testing.T, names ...string) {
	t.Parallel()
	p := testscript.Params{RequireExplicitExec: true}
	for _, name := range names {
		p.Files = append(p.Files, "testdata/"+name+".txtar")
	}
	p.Setup = func(env *testscript.Env) error {
		busy, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		env.Defer(func() { busy.Close() })
		env.Vars = append(env.Vars, "FREE="+proctest.FreeAddress(t), "BUSY="+busy.Addr().String(),
			"FREE_TOO="+proctest.FreeAddress(t), "XDG_STATE_HOME="+env.WorkDir+"/state", "NODECTL_ADDR=unix:"+env.WorkDir+"/data/socket")
		return os.Symlink(proctest.Stick(t), env.WorkDir+"/usb")
	}
	p.Cmds = map[string]func(*testscript.TestScript, bool, []string){
		"setup": setupCommand, "exit": proctest.ExitCommand, "crash": crash, "capture": capture,
	}
	testscript.Run(t, p)
}

// setupCommand is setup EXIT-CODE FLAG..., which runs node setup with the usual flags, and then these.
func setupCommand(ts *testscript.TestScript, _ bool, args []string) {
	defer func() {
		if found := regexp.MustCompile(`as process (\d+)`).FindStringSubmatch(ts.ReadFile("stderr")); found != nil {
			ts.Setenv("NODE", found[1])
			ts.Defer(func() { crash(ts, false, nil) })
		}
	}()
	proctest.ExitCommand(ts, false, append([]string{args[0], "nodectl", "node", "setup", "--name", "a",
		"--listen", ts.Getenv("FREE"), "--config", "etc/config.yaml", "--dir", ts.MkAbs("data"), "--seal-copy", "usb",
	}, args[1:]...))
}

// capture is capture VARIABLE PATTERN, which sets the variable to the pattern's group in stderr.
func capture(ts *testscript.TestScript, _ bool, args []string) {
	found := regexp.MustCompile(args[1]).FindStringSubmatch(ts.ReadFile("stderr"))
	if found == nil {
		ts.Fatalf("no match for %q", args[1])
	}
	ts.Setenv(args[0], found[1])
}

// crash kills the node that setup has started, and waits until its data folder and its socket are free.
func crash(ts *testscript.TestScript, _ bool, _ []string) {
	pid, err := strconv.Atoi(ts.Getenv("NODE"))
	if ts.Setenv("NODE", ""); err != nil || syscall.Kill(pid, syscall.SIGKILL) != nil {
		return
	}
	lock, err := cli.LockFile(context.Background(), ts.MkAbs("data/lock"), proctest.SettleTime)
	ts.Check(err)
	lock.Close()
	s := setup{app: &cli.App{Streams: cli.Streams{Err: io.Discard}}}
	s.cfg.Socket = ts.MkAbs("data/socket")
	ts.Check(s.pollUntil(context.Background(), func() bool { return !s.isListening() }))
}
