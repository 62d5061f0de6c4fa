package agentcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/relay"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// relayName is the name of a relay's process. Nothing replaces a relay, so it must not end with
	// the processes called nodectl.
	relayName = "pkcs11-relay"
	// relayProgramVar is the variable by which a detached relay learns whom it serves: PID:NAME. Its
	// parent may be of another release.
	relayProgramVar = "NODECTL_RELAY_PROGRAM"
)

// checkRelay refuses what a relay would ignore: its agent has all other settings.
func (o agentOptions) checkRelay(c *cobra.Command, command []string) (err error) {
	switch {
	case !o.relay && c.Flags().Changed("patience"):
		return cli.UsageErrorf("--patience is for --relay")
	case !o.relay:
		return nil
	case o.patience <= 0 || o.patience > time.Hour:
		return cli.UsageErrorf("--patience %v: want more than 0, and at most an hour", o.patience)
	case len(command) > 0:
		return cli.UsageErrorf("--relay runs no command: set the variable that --env --relay prints")
	case slices.ContainsFunc(o.protocols, func(name string) bool { return name != "pkcs11" }):
		return cli.UsageErrorf("--relay speaks only pkcs11: leave out --protocols")
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Changed && !slices.Contains([]string{"relay", "patience", "dir", "env", "protocols"}, f.Name) {
			err = cli.UsageErrorf("--%s is not for --relay: a relay has the settings of the agent in --dir", f.Name)
		}
	})
	return err
}

func relayArguments(dir string, reconnectTimeout time.Duration) []string {
	arguments := []string{"agent", "--relay", "--dir", dir}
	if reconnectTimeout != relay.DefaultReconnectTimeout {
		arguments = append(arguments, "--patience", reconnectTimeout.String())
	}
	return arguments
}

// printRelayAddress shows the variable with which p11-kit starts a relay. p11-kit splits the command into words
// itself, and has no way to write every backslash.
func printRelayAddress(a *cli.App, dir string, reconnectTimeout time.Duration) error {
	if blocked := findInaccessible(executablePath(), socketGroup(filepath.Join(dir, "pkcs11"))); blocked != "" {
		a.Infof("warning: by the mode of %s other users, such as a server's workers, cannot run the nodectl in this address: "+
			"for them, install it in /usr/local/bin and print the address with that one", blocked)
	}
	words := append([]string{executablePath()}, relayArguments(dir, reconnectTimeout)...)
	for i, word := range words {
		if strings.Contains(word, `\`) {
			return cli.UsageErrorf("%s: the address of a relay cannot have a backslash", word)
		}
		if strings.ContainsAny(word, " \t\n\v\f\r'\"") {
			words[i] = `"` + strings.ReplaceAll(word, `"`, `\"`) + `"`
		}
	}
	variables := []variable{{p11KitAddress, "|" + strings.Join(words, " ")}}
	return a.PrintResult(variables, exports(variables))
}

// executablePath returns the path by which nodectl was started. A link is not resolved, because an upgrade may
// remove its present target.
func executablePath() string {
	resolved, _ := os.Executable()
	started, _ := exec.LookPath(os.Args[0])
	started, _ = filepath.Abs(started)
	a, _ := os.Stat(resolved)
	if b, _ := os.Stat(started); os.SameFile(a, b) {
		return started
	}
	return resolved
}

// runRelay serves the program that started this process with the keys of an agent, until its input ends.
func runRelay(ctx context.Context, a *cli.App, o agentOptions) error {
	dir, err := resolveSocketDir(a, o.dir)
	if err != nil {
		return err
	}
	pidText, name, detached := strings.Cut(a.Getenv(relayProgramVar), ":")
	if !detached {
		return startDetachedRelay(a, relayArguments(dir, o.patience))
	}
	pid, _ := strconv.Atoi(pidText)
	service.IgnoreHUPAndPIPE()
	_ = os.WriteFile("/proc/self/comm", []byte(relayName), 0) // only Linux has it
	go releaseStderr(ctx, pid)
	socket := filepath.Join(dir, "pkcs11")
	log := slog.New(slog.NewTextHandler(a.Err, nil)).With("process", relayName, "socket", socket)
	client := relay.New(relay.Config{
		Dial:             func(ctx context.Context) (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "unix", socket) },
		ReconnectTimeout: o.patience, Program: name, PID: pid, Log: log,
	})
	token, err := pkcs11.New(pkcs11.Config{Custodian: client, Origin: client, Report: func(function, subject string, err error) {
		if err == nil || errors.As(err, new(*api.Error)) || errors.Is(err, context.Canceled) { // the agent has logged it, or is away
			return
		}
		if text := function + ": " + api.Plain(err.Error()); client.Report(ctx, subject, text) != nil {
			log.Warn(text, "key", subject)
		}
	}})
	if err != nil {
		return err
	}
	return serveStdio(ctx, token)
}

// startDetachedRelay starts the relay as a process that is no child of the program. At its exit a program waits for
// the child that p11-kit has started. The relay would not end then, if a daemon has inherited the connection.
func startDetachedRelay(a *cli.App, arguments []string) error {
	in, _ := a.In.(*os.File)
	if info, err := in.Stat(); err != nil || info.Mode()&(fs.ModeSocket|fs.ModeNamedPipe) == 0 {
		return cli.UsageErrorf("p11-kit starts a relay: add --env to print the address for that")
	}
	parent := lookupProgram("pkcs11", os.Getppid(), os.Getuid())
	c := &exec.Cmd{
		Path: executablePath(), Args: append([]string{relayName}, arguments...), Dir: "/",
		Env:   []string{fmt.Sprintf("%s=%d:%s", relayProgramVar, parent.PID, parent.Name), "GOMAXPROCS=1"}, // a server has many relays
		Stdin: in, Stdout: os.Stdout, Stderr: os.Stderr, SysProcAttr: &syscall.SysProcAttr{Setsid: true},
	}
	return c.Start()
}

// releaseStderr closes the program's stderr when the program has ended, unless that is a file. The relay then
// serves a daemon that the program has left behind, and whoever reads the program's output waits for its end.
func releaseStderr(ctx context.Context, pid int) {
	if info, err := os.Stderr.Stat(); err != nil || info.Mode().IsRegular() {
		return
	}
	for pause := 50 * time.Millisecond; ; pause = min(pause*5/4, 5*time.Second) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
		if _, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", pid)); errors.Is(err, fs.ErrNotExist) { // also for a zombie
			break
		}
	}
	if null, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0); err == nil {
		_ = unix.Dup2(int(null.Fd()), syscall.Stderr)
		null.Close()
	}
}
