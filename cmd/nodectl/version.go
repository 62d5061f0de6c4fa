package main

import (
	"io"
	"os"
	"runtime/debug"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/help"
	"github.com/keycustodian/keycustodian/internal/secret"
)

func versionCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "print the program's version", Args: cobra.NoArgs,
		Long: `Prints the version. Programs of one version differ by how they were built: make build
and the packages wipe what the Go runtime leaves of secrets in memory, and have newer
versions of Raft and memberlist than go install takes. A note says so if this program
does not wipe. With -o json, "runtimesecret" says whether it does, and "modules" has
the versions of those two.`,
		Example: `  nodectl version
  nodectl version -o json`,
		RunE: func(*cobra.Command, []string) error {
			v := version()
			if !secret.Erases() {
				a.Say("built without GOEXPERIMENT=runtimesecret, so copies of secrets may stay in its memory: for a node, use make build or a package")
			}
			return a.Show(map[string]any{"version": v, "runtimesecret": secret.Erases(), "modules": clusterModules()}, func(w io.Writer) { cli.Row(w, v) })
		},
	}
}

// clusterModules returns the versions of the modules in which make build and go install differ most.
func clusterModules() map[string]string {
	versions := map[string]string{}
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, m := range info.Deps {
			if m.Path == "github.com/hashicorp/raft" || m.Path == "github.com/hashicorp/memberlist" {
				versions[m.Path] = m.Version
			}
		}
	}
	return versions
}

// version returns the module version that the build recorded.
func version() string {
	info, ok := debug.ReadBuildInfo()
	if !ok || info.Main.Version == "" {
		return "(devel)"
	}
	return info.Main.Version
}

func manualCommand() *cobra.Command {
	return &cobra.Command{
		Use: "manual FOLDER", Short: "write the man pages of all commands to a folder",
		Long: `Writes a man page for each command, with the text of its help. Packages have these
pages already.`,
		Example: `  nodectl manual /usr/local/share/man/man1`,
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if err := os.MkdirAll(args[0], 0o755); err != nil {
				return err
			}
			return help.WriteManual(args[0], c.Root(), help.Edition{Version: version(), Date: committed()})
		},
	}
}

// committed returns the date of the commit that was built, or "" if the build did not record it.
func committed() string {
	info, _ := debug.ReadBuildInfo()
	if info != nil {
		for _, s := range info.Settings {
			if s.Key == "vcs.time" && len(s.Value) >= len("2006-01-02") {
				return s.Value[:len("2006-01-02")]
			}
		}
	}
	return ""
}
