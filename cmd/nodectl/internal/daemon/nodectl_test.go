package daemon_test

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
)

// addCommands adds nodectl run, and the nouns that are used over a node's socket.
func addCommands(a *cli.App, root *cobra.Command) {
	root.AddCommand(daemon.RunCommand(a, daemon.Start),
		operatorcmd.Command(a), clustercmd.Command(a), devicecmd.Command(a, nil), sealcmd.Command(a))
}

// run runs one command line and returns the exit code.
func run(ctx context.Context, args []string, s cli.Streams, getenv func(string) string) int {
	return (&cli.App{Streams: s, Getenv: getenv, Commands: addCommands}).Run(ctx, args)
}
