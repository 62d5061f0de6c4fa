package main

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"os/signal"
	"path"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// realCommand is the name with which the test program is nodectl itself. As nodectl it has nodes
// that do nothing, and emulated cards.
const realCommand = "nodectl-real"

func TestMain(m *testing.M) {
	localSockets = proctest.LocalSocket
	proctest.InProcess = func(ctx context.Context, args []string, s cli.Streams, getenv func(string) string) int {
		return run(ctx, args, s, getenv, openIdle)
	}
	testscript.Main(m, map[string]func(){"nodectl": func() {
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
		a := &cli.App{
			Streams: cli.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr}, Getenv: os.Getenv,
			Commands: program{start: openIdle}.commands, Devices: proctest.OpenDevice,
		}
		code := a.Run(ctx, os.Args[1:])
		stop()
		os.Exit(code)
	}, realCommand: main, proctest.NodeCommand: proctest.RunNode, proctest.RouteCommand: proctest.RouteMain})
}

// slowScripts names the scripts of TestScripts that belong to the second tier.
var slowScripts = []string{"device_local", "device_speed", "exits", "fips", "pipes", "status_wait"}

func TestScripts(t *testing.T) { runScripts(t, "testdata") }

func TestScriptsWithOtherPrograms(t *testing.T) {
	testtier.Programs(t, "curl", "openssl", "ssh-keygen")
	runScripts(t, "testdata/programs")
}

// The format of share files prescribes a derivation that takes seconds for each password.
func TestScriptsWithShareFiles(t *testing.T) {
	testtier.Long(t)
	runScripts(t, "testdata/share_files")
}

func runScripts(t *testing.T, folder string) {
	t.Parallel()
	if testing.Short() {
		t.Skip("takes long: a process for each line")
	}
	params := withFakeNode(folder)
	setUp := params.Setup
	params.Setup = func(env *testscript.Env) error {
		script := env.T().(testing.TB)
		name := path.Base(script.Name())
		if slices.Contains(slowScripts, name) {
			testtier.Long(script)
		}
		if name == "seal" {
			env.Setenv("STICK", proctest.Stick(script))
		}
		return setUp(env)
	}
	testscript.Run(t, params)
}

// withFakeNode gives every script its own member, which answers like a real one on $ADDR and on the socket $SOCKET.
func withFakeNode(folder string) testscript.Params {
	return testscript.Params{
		Dir: folder,
		Setup: func(env *testscript.Env) error {
			f, err := newFake(filepath.Join(env.WorkDir, "s"))
			if err != nil {
				return err
			}
			env.Defer(f.close)
			env.Values["fake"] = f
			vectors, err := filepath.Abs("../../dkek/escrow/testdata")
			if err != nil {
				return err
			}
			env.Vars = append(env.Vars, "ADDR="+f.address(), "SOCKET=unix:"+f.path, "NODE="+f.id.String(), "ESCROW="+vectors)
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"lie": func(ts *testscript.TestScript, _ bool, args []string) {
				fakeOf(ts).set(func(f *fake) { f.lie = args[0] })
			},
			"fail": func(ts *testscript.TestScript, _ bool, args []string) {
				fakeOf(ts).set(func(f *fake) { f.fail = args[0] })
			},
			"age": func(ts *testscript.TestScript, _ bool, args []string) {
				fakeOf(ts).set(func(f *fake) { f.age = args[0] })
			},
			"members": func(ts *testscript.TestScript, _ bool, args []string) {
				fakeOf(ts).set(func(f *fake) { f.two, f.changes = args[0] == "2", f.changes+1 })
			},
			"unsigned": unsigned,
			"exit":     proctest.ExitCommand,
			"oldcard":  oldCard,
		},
		RequireExplicitExec: true,
	}
}

func fakeOf(ts *testscript.TestScript) *fake { return ts.Value("fake").(*fake) }

// unsigned fails if the member has received any approval.
func unsigned(ts *testscript.TestScript, _ bool, _ []string) {
	fakeOf(ts).set(func(f *fake) {
		if f.signed > 0 {
			ts.Fatalf("%d approvals were signed", f.signed)
		}
	})
}

// idle is a node that does nothing.
type idle struct{ done chan struct{} }

func (i *idle) Done() <-chan struct{}       { return i.done }
func (i *idle) Err() error                  { return nil }
func (i *idle) Sealed() error               { return nil }
func (i *idle) Ready() error                { return nil }
func (i *idle) Close(context.Context) error { return nil }

func openIdle(_ context.Context, cfg *settings.Config, _ *slog.Logger) (daemon.Daemon, error) {
	if cfg.Name == "broken" {
		return nil, errors.New("node: port 7400 is in use")
	}
	return &idle{done: make(chan struct{})}, nil
}

// oldCard makes a card with a key, as the manuals of other programs describe it: with their
// PINs, and with shares if the second argument is "imported" or "missing".
func oldCard(ts *testscript.TestScript, _ bool, args []string) {
	card, err := applet.Open(applet.Options{Dir: ts.MkAbs(args[0])})
	ts.Check(err)
	device, err := smartcard.Open(context.Background(), proctest.CardReader{Card: card}, smartcard.Options{})
	ts.Check(err)
	defer device.Close()
	ctx := context.Background()
	pin, soPIN := hsm.NewSecret([]byte(hsm.DefaultPIN)), hsm.NewSecret([]byte(hsm.DefaultSOPIN))
	ts.Check(device.Initialise(ctx, hsm.InitOptions{Label: "old", PIN: pin, SOPIN: soPIN, Shares: 1}))
	ts.Check(device.Login(ctx, pin))
	if args[1] == "missing" {
		return
	}
	_, err = device.ImportShare(ctx, hsm.NewSecret(make([]byte, hsm.ShareSize)))
	ts.Check(err)
	_, err = device.Generate(ctx, 3, hsm.ECDSAP256, hsm.Attributes{Label: "precious", Tag: []byte{0xAB}})
	ts.Check(err)
}

// run runs one command line in the process of the tests.
func run(ctx context.Context, args []string, s cli.Streams, getenv func(string) string, start daemon.Opener) int {
	return program{start: start}.run(ctx, args, s, getenv)
}
