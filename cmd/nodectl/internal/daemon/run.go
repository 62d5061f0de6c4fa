// Package daemon implements "nodectl run", which runs a node as a service.
//
// Start with [Serve], which manages the life of the process: logging, health probes, systemd notifications and
// shutdown. [Start] converts the settings and opens the node. With --check, the command instead validates the
// settings against this machine, without changing anything or opening the device.
//
// A node encrypts its secrets on disk under its seal secret. While that secret or the device's PIN is missing, the
// node is "sealed": it runs, but cannot use keys.
package daemon

import (
	"fmt"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// RunCommand returns the "nodectl run" command, which opens the node by calling start.
func RunCommand(a *cli.App, start Opener) *cobra.Command {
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
			return Serve(c.Context(), a, &cfg, start)
		},
	}
	c.Flags().StringVar(&path, "config", "", "YAML configuration `FILE`")
	c.Flags().BoolVar(&checkOnly, "check", false,
		"check the configuration and the files that it refers to, print it, and exit")
	cfg.RegisterFlags(c)
	return c
}
