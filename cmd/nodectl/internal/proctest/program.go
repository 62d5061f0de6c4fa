package proctest

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/runcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/node"
)

const module = "github.com/keycustodian/keycustodian/"

// NodeCommand is the name with which a test program acts as nodectl run. So nodes are built like
// the test: with its tags, its versions of modules, and the race detector.
const NodeCommand = "nodectl-node"

// LocalSocket replaces the installed node's sockets in the programs of tests. The path is relative, so a command
// without an address reaches only a node in the test's own directory.
const LocalSocket = "run/socket"

// HeartbeatVariable is the environment variable for how long such a node waits for a silent leader.
const HeartbeatVariable = "KEYCUSTODIAN_HEARTBEAT"

// programsVariable names the folder of the programs that were built. A test that runs again in
// another process finds them there.
const programsVariable = "KEYCUSTODIAN_TEST_PROGRAMS"

// builds is locked while a program is built.
var builds struct {
	sync.Mutex
	tags string
}

// Main runs the tests of a package, unless the program was started as [NodeCommand] or [RouteCommand].
// Programs are built with these tags.
func Main(m *testing.M, tags string) {
	switch filepath.Base(os.Args[0]) {
	case NodeCommand:
		RunNode()
	case RouteCommand:
		RouteMain()
	}
	builds.tags = tags
	if os.Getenv(programsVariable) == "" {
		folder, err := os.MkdirTemp("", "programs")
		if err == nil {
			defer os.RemoveAll(folder)
			err = os.Setenv(programsVariable, folder)
		}
		if err != nil {
			panic(err)
		}
	}
	m.Run()
}

// RunNode is nodectl run, with a heartbeat that tests can set. It ends the process.
func RunNode() {
	start := func(ctx context.Context, cfg *settings.Config, logger *slog.Logger) (daemon.Daemon, error) {
		heartbeat, err := time.ParseDuration(cmp.Or(os.Getenv(HeartbeatVariable), "0s"))
		if err != nil {
			return nil, err
		}
		return daemon.StartWithTiming(ctx, cfg, logger, node.Timing{Heartbeat: heartbeat})
	}
	a := &cli.App{
		Streams: cli.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr}, Getenv: os.Getenv,
		Commands: func(a *cli.App, root *cobra.Command) { root.AddCommand(runcmd.Command(a, start)) },
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := a.Run(ctx, os.Args[1:])
	stop()
	os.Exit(code)
}

// BuildSetting returns a setting of the test program's build, such as -tags.
func BuildSetting(name string) string {
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, setting := range info.Settings {
			if setting.Key == name {
				return setting.Value
			}
		}
	}
	return ""
}

// Trimpath returns the flag -trimpath of the test program's build. With another value, a build
// would compile the standard library and all modules again.
func Trimpath() string { return "-trimpath=" + cmp.Or(BuildSetting("-trimpath"), "false") }

// Program returns the path of a program in cmd, which is built once for all tests. The build has
// the test's -trimpath and the flags in GOFLAGS, so it reuses the packages that go test has compiled.
func Program(t testing.TB, name string) string {
	t.Helper()
	builds.Lock()
	defer builds.Unlock()
	folder := os.Getenv(programsVariable)
	if folder == "" {
		t.Fatal("TestMain does not call proctest.Main")
	}
	program := filepath.Join(folder, name)
	if _, err := os.Stat(program); err == nil {
		return program
	}
	goTool := func(verb string, args ...string) string {
		t.Helper()
		flags := []string{verb, "-buildvcs=false", "-tags=" + builds.tags, Trimpath()}
		out, err := exec.Command("go", slices.Concat(flags, args, []string{module + "cmd/" + name})...).CombinedOutput()
		if err != nil {
			t.Fatalf("go %s of %s: %v\n%s", verb, name, err, out)
		}
		return string(out)
	}
	// go test repeats a test if a folder has changed that the test has read itself.
	for source := range strings.Lines(goTool("list",
		"-deps", "-f", "{{with .Module}}{{if .Main}}{{$.Dir}}{{end}}{{end}}")) {
		os.ReadDir(strings.TrimSpace(source))
	}
	unfinished := fmt.Sprintf("%s.%d", program, os.Getpid())
	goTool("build", "-ldflags=-s -w -X main.localSockets="+LocalSocket, "-o", unfinished)
	if err := os.Rename(unfinished, program); err != nil {
		t.Fatal(err)
	}
	return program
}

// InProcess runs a command line of nodectl without another process. Tests that link the commands
// which they need set it. All others run the program.
var InProcess func(ctx context.Context, args []string, streams cli.Streams, getenv func(string) string) int

// runNodectl runs a command line with these variables, and returns the exit code. The command is
// interrupted when the test ends.
func runNodectl(t testing.TB, args []string, out, stderr io.Writer, env map[string]string) int {
	t.Helper()
	if InProcess != nil {
		return InProcess(t.Context(), args, cli.Streams{In: strings.NewReader(""), Out: out, Err: stderr},
			func(name string) string { return env[name] })
	}
	cmd := exec.CommandContext(t.Context(), Program(t, "nodectl"), args...)
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr, cmd.WaitDelay = out, stderr, devcmd.ChildAttributes(), SettleTime
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { // the user's own settings and files
		return strings.HasPrefix(v, "NODECTL_") || strings.HasPrefix(v, "XDG_") || strings.HasPrefix(v, "HOME=")
	})
	for name, value := range env {
		cmd.Env = append(cmd.Env, name+"="+value)
	}
	err := StartChild(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if cmd.ProcessState == nil {
		fmt.Fprintln(stderr, err)
	}
	return cmd.ProcessState.ExitCode()
}

// startQueue takes functions to a thread that lasts as long as the test program.
var startQueue = sync.OnceValue(func() chan<- func() {
	functions := make(chan func())
	go func() {
		runtime.LockOSThread()
		for start := range functions {
			start()
		}
	}()
	return functions
})

// StartChild starts a process that asks for a signal when its parent ends. Linux sends that signal
// when the thread ends that has started the process, so all are started on one that does not end.
func StartChild(cmd *exec.Cmd) error {
	result := make(chan error)
	startQueue() <- func() { result <- cmd.Start() }
	return <-result
}

// WriteScript writes an executable file. No process is started meanwhile: it would inherit the open
// file for a moment, and a file that is open for writing cannot be run.
func WriteScript(path, text string) error {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	return os.WriteFile(path, []byte(text), 0o755)
}
