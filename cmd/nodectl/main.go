// Command nodectl is both keycustodian's daemon (nodectl run) and the command-line tool for operators and clients
// (nodectl NOUN VERB).
//
// Start with nodectl help. Results go to stdout, and messages to stderr. The exit codes are:
//
//	0  success
//	1  failure
//	2  usage error
//	3  the node is sealed or has no quorum; try again
//	4  the node permanently refuses its data directory
//	5  an attestation is invalid
//	6  an attestation is absent
//	7  apply --diff found that the cluster differs from the file
//
// Secrets come from files, descriptors or prompts, never from flag values.
package main

import (
	"context"
	_ "embed"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/agentcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/applycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/auditcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clientcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/console"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/dkekcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/helpcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/nodecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/runcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
)

// releaseFile contains the release's version, such as 0.3.0, or 0.3.0-dev during its development. The distribution
// packages read their version from the same file.
//
//go:embed release.txt
var releaseFile string

// localSockets lists the sockets of an installed node, with systemd and without. It is a string so that tests can
// replace it at link time: they must not reach a node that is installed on their machine.
var localSockets = "/run/keycustodian/socket:/var/lib/keycustodian/socket"

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	// Tune the garbage collector and the number of threads, unless the user has configured them.
	if os.Getenv("GOGC") == "" {
		go service.TuneCollector()
	}
	p := program{start: daemon.Start, sockets: filepath.SplitList(localSockets)}
	if os.Getenv("GOMAXPROCS") == "" {
		p.tuneAgent = service.LimitThreads
	}
	code := p.run(ctx, os.Args[1:], cli.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr}, os.Getenv)
	stop()
	os.Exit(code)
}

// run runs one command line and returns the exit code.
func (p program) run(ctx context.Context, args []string, s cli.Streams, getenv func(string) string) int {
	return (&cli.App{Streams: s, Getenv: getenv, Commands: p.commands, LocalSockets: p.sockets}).Run(ctx, args)
}

// program holds the dependencies of nodectl that tests replace.
type program struct {
	start     daemon.Opener // starts the node for nodectl run
	sockets   []string      // see [cli.App].LocalSockets
	tuneAgent func()        // adjusts process-wide runtime settings for nodectl agent; may be nil
}

// commands adds the top-level commands to root, in the groups that nodectl help shows.
func (p program) commands(a *cli.App, root *cobra.Command) {
	a.OfferApproval = approvecmd.OfferApproval
	group := func(title string, commands ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: title, Title: title})
		for _, c := range commands {
			c.GroupID = title
		}
		root.AddCommand(commands...)
	}
	group("Try it", devcmd.DemoCommand(a), devcmd.DevCommand(a))
	group("Set up, run and repair a cluster",
		operatorcmd.PersonCommand(a), nodecmd.Command(a), clustercmd.Command(a), runcmd.Command(a, p.start),
		devicecmd.Command(a, nil), dkekcmd.Command(a), sealcmd.Command(a))
	group("Use keys", keycmd.Command(a), keycmd.RandomCommand(a), agentcmd.Command(a, p.tuneAgent))
	group("Manage access",
		clientcmd.Command(a), operatorcmd.Command(a), applycmd.ApplyCommand(a), applycmd.ExportCommand(a))
	group("Approve and watch",
		approvecmd.Command(a), approvecmd.CeremonyCommand(a), console.Command(a), auditcmd.Command(a))
	const about = "About nodectl"
	group(about, cli.ConventionsCommand(), helpcmd.VersionCommand(a, releaseFile), helpcmd.ManualCommand(releaseFile))
	root.SetHelpCommandGroupID(about)
	root.SetCompletionCommandGroupID(about)
	root.Version = helpcmd.Version(releaseFile)
	root.SetVersionTemplate("nodectl {{.Version}}\n")
	helpcmd.RegisterCompletion(a, root)
}
