// Package runcmd implements nodectl run: its flags and help, and the output of --check. Package daemon runs the node.
package runcmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Command returns the "nodectl run" command, which opens the node by calling start.
func Command(a *cli.App, start daemon.Opener) *cobra.Command {
	var cfg settings.Config
	var path string
	var checkOnly bool
	c := &cobra.Command{
		Use: "run --config FILE", Short: "run a node", Args: cobra.NoArgs,
		Long: `Runs a node until SIGTERM or an interrupt. In order of precedence, each setting comes
from a flag (--api-listen), an environment variable (KEYCUSTODIAN_API_LISTEN), a field
of the YAML file (api-listen), or its default. Unknown fields are an error.

If its seal secret or PIN is missing, the node starts sealed. It responds to health
checks, reports what is missing, and waits for you to send it over the Unix socket
with nodectl seal enter or nodectl device enter pin.

--check fails if the node would not start, or would not behave as configured. It
changes nothing, and works while the node is running. It does not open the Raft log
or the device (use nodectl device doctor), or contact members or audit sinks.

The exit status is 4 if a restart would fail in the same way: the node was removed
from its cluster, or its data directory was rolled back to an older state. A node
whose Raft log is missing or unusable runs, but is unready: see its status.`,
		Example: `  nodectl run --config /etc/keycustodian/config.yaml
  nodectl run --dir /var/lib/keycustodian --listen 10.0.0.1:7400 --seal-source credential:seal
  nodectl run --config config.yaml --check`,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := cfg.Load(c.Context(), c, a.Getenv, path); err != nil {
				return err
			}
			if checkOnly {
				return runCheck(c.Context(), a, &cfg)
			}

			unix.Umask(0o077)
			if err := secret.HardenProcess(); err != nil {
				return fmt.Errorf("cannot protect secrets from core dumps: %w; "+
					"check whether a sandbox blocks that system call", err)
			}
			return serve(c.Context(), a, &cfg, start)
		},
	}
	c.Flags().StringVar(&path, "config", "", "YAML configuration `FILE`")
	c.Flags().BoolVar(&checkOnly, "check", false,
		"check the configuration and the files that it refers to, print it, and exit")
	cfg.RegisterFlags(c)
	return c
}

// runCheck implements --check. On success it prints the configuration with its secrets redacted.
func runCheck(ctx context.Context, a *cli.App, cfg *settings.Config) error {
	warn := func(format string, args ...any) { a.Infof("warning: "+format, args...) }
	if err := daemon.Check(ctx, cfg, warn); err != nil {
		return err
	}
	return a.PrintResult(cfg.Redacted(), func(w io.Writer) {
		for _, s := range cfg.Settings() {
			cli.Row(w, s.Name+":", cfg.Redacted()[s.Name])
		}
	})
}

// serve runs the node with its log on stderr.
func serve(ctx context.Context, a *cli.App, cfg *settings.Config, start daemon.Opener) error {
	service.IgnoreHUPAndPIPE() // SIGHUP needs no action: the node notices changed files by itself

	// logWriter buffers its output if stderr stalls, so that logging does not block the node.
	logWriter := service.NewLog(a.Err)
	logger, err := cfg.Logger(logWriter)
	if err != nil {
		return err
	}
	logWriter.Logger = logger // reports the lines that a full buffer dropped
	a.Err = logWriter         // printing the final error must not block either
	defer func() { a.Err = service.NewErrorWriter(logWriter) }()

	return daemon.Serve(ctx, cfg, logger, start)
}
