// Package helpcmd implements the commands that describe nodectl itself: nodectl version, which reports how the program
// was built, nodectl manual, which writes the man pages, and the shell completion of all arguments and flag values
// ([RegisterCompletion]). A command's help text is beside that command, and package cli lays it out.
package helpcmd

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"regexp"
	"runtime/debug"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// buildInfo describes how the program was built. It is the JSON output of nodectl version.
type buildInfo struct {
	Commit   string            `json:"commit"`   // 12 hexadecimal digits or more; empty if it was not recorded
	Date     string            `json:"date"`     // the commit date; empty if it was not recorded
	Hardware bool              `json:"hardware"` // whether the hardware drivers are included
	Modified bool              `json:"modified"` // whether the checkout had uncommitted changes
	Modules  map[string]string `json:"modules"`  // the dependencies that differ most between make build and go install
	Release  string            `json:"release"`
	Wipes    bool              `json:"runtimesecret"` // whether copies of secrets on the stack and heap are erased
	Version  string            `json:"version"`       // the Go module version, as nodes report it
}

// pseudoVersion matches the end of a Go pseudo-version. It captures the commit's year, month, day and hash.
var pseudoVersion = regexp.MustCompile(`(\d{4})(\d\d)(\d\d)\d{6}-([0-9a-f]{12})$`)

func currentBuild(release string) buildInfo {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		info = &debug.BuildInfo{}
	}
	return newBuildInfo(release, info)
}

func newBuildInfo(release string, info *debug.BuildInfo) buildInfo {
	b := buildInfo{
		Release: strings.TrimSpace(release), Version: cmp.Or(info.Main.Version, "(devel)"),
		Hardware: drivers.HasHardware, Wipes: secret.WipesTemporaries(), Modules: map[string]string{},
	}
	// "go install MODULE@VERSION" records no VCS settings, so only the version can identify the commit.
	if parts := pseudoVersion.FindStringSubmatch(b.Version); parts != nil {
		b.Date, b.Commit = strings.Join(parts[1:4], "-"), parts[4]
	}
	for _, s := range info.Settings {
		switch s.Key {
		case "vcs.revision":
			b.Commit = s.Value
		case "vcs.time":
			b.Date, _, _ = strings.Cut(s.Value, "T")
		case "vcs.modified":
			b.Modified = s.Value == "true"
		}
	}
	for _, m := range info.Deps {
		if m.Path == "github.com/hashicorp/raft" || m.Path == "github.com/hashicorp/memberlist" {
			b.Modules[m.Path] = m.Version
		}
	}
	return b
}

// String returns the release and the commit: "0.3.0 (commit 0123456789ab of 2027-01-31)".
func (b buildInfo) String() string {
	switch {
	case b.Commit == "":
		return b.Release + " (commit not recorded)"
	case b.Modified:
		return fmt.Sprintf("%s (commit %.12s of %s, with changes)", b.Release, b.Commit, b.Date)
	}
	return fmt.Sprintf("%s (commit %.12s of %s)", b.Release, b.Commit, b.Date)
}

func (b buildInfo) write(w io.Writer) {
	hardware, wipes := "yes: SmartCard-HSM and PKCS#11", "yes"
	if !b.Hardware {
		hardware = "no, only software devices: install keycustodian-hardware"
	}
	if !b.Wipes {
		wipes = "no, as after go install or go build, and on systems other than Linux"
	}
	fmt.Fprintln(w, "nodectl", b)
	cli.Row(w, "hardware drivers", hardware)
	cli.Row(w, "wipes stack and heap", wipes)
}

// VersionCommand returns the command "nodectl version".
func VersionCommand(a *cli.App, release string) *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "print the release, the commit, and how the program was built", Args: cobra.NoArgs,
		Long: `Prints the release and the commit. A release name that ends in -dev indicates a
development build that precedes that release.

Features depend on how the program was built. Hardware drivers are included only by
make build-hardware and in the package keycustodian-hardware. Packages and programs
built with make use newer versions of Raft and memberlist, and on Linux they wipe
leftover copies of secrets from the stack and the heap. A program built with
go install or go build does neither.

With -o json, "version" is the version of the Go module, which cluster status shows
for each node. "runtimesecret" reports whether the program wipes those copies, and
"modules" lists the versions of Raft and memberlist.`,
		Example: `  nodectl version
  nodectl version -o json`,
		RunE: func(*cobra.Command, []string) error {
			b := currentBuild(release)
			err := a.PrintResult(b, b.write)
			if !b.Wipes {
				a.Infof("this build may leave copies of secrets in memory: to run a node, install a Linux package. " +
					"Alternatively, build on Linux with \"make build\" or \"make build-hardware\"")
			}
			return err
		},
	}
}

// Version returns the release and the commit of this program.
func Version(release string) string { return currentBuild(release).String() }

// ManualCommand returns the command "nodectl manual".
func ManualCommand(release string) *cobra.Command {
	return &cobra.Command{
		Use: "manual DIR", Short: "write the man pages of all commands to a directory",
		Long: `Writes the help of each command to DIR as a man page. The packages already include
these pages.`,
		Example: `  nodectl manual /usr/local/share/man/man1`,
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			if err := os.MkdirAll(args[0], 0o755); err != nil {
				return err
			}
			b := currentBuild(release)
			date, err := time.Parse(time.DateOnly, cmp.Or(b.Date, "1970-01-01"))
			if err != nil {
				return err
			}
			return cli.WriteManual(args[0], c.Root(), b.Release, date)
		},
	}
}
