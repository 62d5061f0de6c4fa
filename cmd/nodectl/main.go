// Command nodectl is keycustodian's one binary: the daemon (nodectl run) and
// the tool of operators and clients (nodectl NOUN VERB).
//
// Start with nodectl help. Data goes to stdout, prose to stderr; exit codes are
// 0 done, 1 failed, 2 usage, 3 sealed or no quorum (try again), 4 a node that
// permanently refuses its data folder. Secrets come from files, descriptors or
// prompts, never from flag values.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/agentcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/console"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/demo"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	if os.Getenv("GOGC") == "" {
		go tuneCollector()
	}
	code := run(ctx, os.Args[1:], cli.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr}, os.Getenv, daemon.Start)
	stop()
	os.Exit(code)
}

// run runs one command line and returns the exit code.
func run(ctx context.Context, args []string, s cli.Streams, getenv func(string) string, start daemon.Opener) int {
	return (&cli.App{Streams: s, Getenv: getenv, Commands: program{start: start}.commands}).Run(ctx, args)
}

// program is nodectl, with parts that tests replace.
type program struct {
	start   daemon.Opener             // of nodectl run
	machine *localdevice.Surroundings // what device doctor looks at; nil: this machine
}

func (p program) commands(a *cli.App, root *cobra.Command) {
	root.AddCommand(
		clusterCommand(a), ceremonycmd.OperatorCommand(a), clientCommand(a), dkekCommand(a), ceremonycmd.CeremonyCommand(a),
		deviceCommand(a, p.machine), sealCommand(a), keycmd.KeyCommand(a), keycmd.RandomCommand(a), auditCommand(a), agentcmd.AgentCommand(a),
		console.Command(a, wantTarget), daemon.RunCommand(a, p.start), demo.DevCommand(a), demo.DemoCommand(a), versionCommand(a), manualCommand(),
	)
	root.Version = version()
	root.SetVersionTemplate("nodectl {{.Version}}\n")
	complete(a, root)
}
