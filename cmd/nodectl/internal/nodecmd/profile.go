package nodecmd

import (
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

func nodeProfile(a *cli.App) *cobra.Command {
	var out string
	var goroutines bool
	var duration time.Duration
	c := &cobra.Command{
		Use: "profile --out FILE", Short: "take a CPU or goroutine profile of a running node", Args: cobra.NoArgs,
		Long: `Writes a profile for go tool pprof. The profile contains call stacks and their
counts, but no memory contents. Run this command on the node's machine, with --addr
set to the node's Unix socket. It also works while the node is sealed.`,
		Example: `  nodectl node profile --out cpu.pprof`,
		RunE: func(c *cobra.Command, _ []string) error {
			request := api.ProfileRequest{Kind: api.ProfileCPU, Seconds: int(duration / time.Second)}
			switch {
			case out == "" || out == "-":
				return usage.Errorf("--out FILE is required; a profile cannot be written to stdout")
			case goroutines && c.Flags().Changed("for"):
				return usage.Errorf("--for cannot be used with --goroutines")
			case goroutines:
				request = api.ProfileRequest{Kind: api.ProfileGoroutine}
			case request.Seconds < 1 || request.Seconds > api.MaxProfileSeconds:
				return usage.Errorf("--for must be between 1s and %ds", api.MaxProfileSeconds)
			}
			if err := checkProfilePath(out); err != nil {
				return err
			}

			socket, err := a.SocketClient()
			if err != nil {
				return err
			}
			defer socket.Close()
			ctx, cancel := a.Context(c)
			defer cancel()
			done := a.StartProgress("collecting the profile")
			profile, err := socket.NodeProfile(ctx, request)
			done()
			if err != nil {
				return err
			}

			if err := cli.WriteOutput(out, profile.Pprof, 0o600); err != nil {
				return err
			}
			return a.ReportSuccess(map[string]string{"out": out}, "wrote %s: read it with go tool pprof", out)
		},
	}
	c.Flags().StringVar(&out, "out", "", "write the profile to `FILE`")
	c.Flags().BoolVar(&goroutines, "goroutines", false, "record the stacks of all goroutines instead of CPU use")
	cli.SecondsVar(c.Flags(), &duration, "for", 10*time.Second, "sample CPU use for `DURATION`, at most 1m")
	cli.MarkOutputFlags(c, "out")
	return c
}

// checkProfilePath checks that the profile can be written, before any time is spent on sampling. An existing file may
// be replaced only if its name ends in .pprof, because the node's machine has files that contain secrets.
func checkProfilePath(path string) error {
	if _, err := os.Stat(path); err == nil && filepath.Ext(path) != ".pprof" {
		return usage.Errorf("%s already exists, and only a file whose name ends in .pprof can be overwritten: "+
			"choose another --out file", path)
	}
	return cli.CheckWritable(path)
}
