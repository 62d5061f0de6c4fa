package integration_test

import (
	"context"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/dkekcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/nodecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/runcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
)

func TestMain(m *testing.M) {
	proctest.InProcess = run
	proctest.Main(m, "")
}

// commands adds nodectl run, device and seal, and the nouns that set up a cluster. A nil machine is the real one.
func commands(machine *devicecmd.HostEnv) func(*cli.App, *cobra.Command) {
	return func(a *cli.App, root *cobra.Command) {
		host := devicecmd.HostEnvOrDefault(a, machine)
		if machine == nil {
			host.RunAsNode = nil // it would start this test program, if the package is installed here
		}
		root.AddCommand(runcmd.Command(a, daemon.Start), devicecmd.Command(a, &host), sealcmd.Command(a),
			operatorcmd.PersonCommand(a), clustercmd.Command(a), dkekcmd.Command(a), keycmd.Command(a), nodecmd.Command(a))
	}
}

// run runs one command line and returns the exit code.
func run(ctx context.Context, args []string, s cli.Streams, getenv func(string) string) int {
	return (&cli.App{Streams: s, Getenv: getenv, Commands: commands(nil)}).Run(ctx, args)
}
