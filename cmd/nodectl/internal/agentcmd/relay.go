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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/agent/relay"
	"github.com/keycustodian/keycustodian/node/api"
)

// A program that connects directly to the pkcs11 socket loses its keys when the agent restarts. A relay prevents this.
// It is a process that p11-kit starts for the program, and that serves PKCS #11 on stdin and stdout, forwards key
// operations to the agent and reconnects when necessary.

const (
	// relayName is the process name of a relay. Nothing restarts a relay, so it must survive when an administrator
	// kills the processes named nodectl.
	relayName = "pkcs11-relay"
	// relayProgramVar is the environment variable that identifies, as PID:NAME, the program that a detached relay
	// serves. The format must stay compatible, because the relay's parent may be from another release.
	relayProgramVar = "NODECTL_RELAY_PROGRAM"
)

// checkRelay validates --relay and --patience. It rejects the flags that a relay would ignore, since a relay uses the
// settings of its agent.
func (o agentOptions) checkRelay(c *cobra.Command, command []string) (err error) {
	switch {
	case !o.relay && c.Flags().Changed("patience"):
		return usage.Errorf("--patience requires --relay")
	case !o.relay:
		return nil
	case o.reconnectTimeout <= 0 || o.reconnectTimeout > time.Hour:
		return usage.Errorf("--patience %v: must be greater than 0 and at most 1h", o.reconnectTimeout)
	case len(command) > 0:
		return usage.Errorf("--relay cannot run a command: " +
			"set the environment variable that --env --relay prints, then run the command yourself")
	case slices.ContainsFunc(o.protocols, func(name string) bool { return name != "pkcs11" }):
		return usage.Errorf("--relay supports only pkcs11: omit --protocols")
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Changed && !slices.Contains([]string{"relay", "patience", "dir", "env", "protocols"}, f.Name) {
			err = usage.Errorf("--%s cannot be combined with --relay, which uses the settings of the agent "+
				"in --dir: omit --%[1]s", f.Name)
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

// printRelayAddress prints the variable that makes p11-kit start a relay. p11-kit splits the command into words by its
// own rules, which cannot represent every backslash, so backslashes are rejected.
func printRelayAddress(a *cli.App, dir string, reconnectTimeout time.Duration) error {
	// Each program starts its relay as its own user, so the users in the socket's group must be able to run nodectl.
	if blocked := findInaccessible(executablePath(), socketGroup(filepath.Join(dir, "pkcs11"))); blocked != "" {
		a.Infof(
			"warning: the permissions of %s prevent other users, such as a server's workers, from running this "+
				"nodectl as a relay. If they need the keys, install nodectl in /usr/local/bin. "+
				"Then repeat this command with that copy", blocked)
	}

	words := append([]string{executablePath()}, relayArguments(dir, reconnectTimeout)...)
	for i, word := range words {
		if strings.Contains(word, `\`) {
			return usage.Errorf("%s: a path in a relay address cannot contain a backslash; "+
				"keep nodectl and the agent's --dir at paths without one", word)
		}
		if strings.ContainsAny(word, " \t\n\v\f\r'\"") {
			words[i] = `"` + strings.ReplaceAll(word, `"`, `\"`) + `"`
		}
	}
	variables := []variable{{p11KitAddress, "|" + strings.Join(words, " ")}}
	return a.PrintResult(variables, exports(variables))
}

// executablePath returns the absolute path by which nodectl was started, falling back to [os.Executable]. It avoids
// resolving a symbolic link, because an upgrade may remove the link's current target.
func executablePath() string {
	resolved, _ := os.Executable()
	started, _ := exec.LookPath(os.Args[0])
	started, _ = filepath.Abs(started)
	resolvedInfo, _ := os.Stat(resolved)
	if startedInfo, _ := os.Stat(started); os.SameFile(resolvedInfo, startedInfo) {
		return started
	}
	return resolved
}

// runRelay implements --relay. The process that p11-kit starts only launches a detached copy of itself. That copy
// serves the program until stdin is closed or ctx is done.
func runRelay(ctx context.Context, a *cli.App, o agentOptions) error {
	dir, err := resolveSocketDir(a, o.dir)
	if err != nil {
		return err
	}
	pidText, name, detached := strings.Cut(a.Getenv(relayProgramVar), ":")
	if !detached {
		return startDetachedRelay(a, relayArguments(dir, o.reconnectTimeout))
	}

	pid, _ := strconv.Atoi(pidText)
	service.IgnoreHUPAndPIPE()
	_ = os.WriteFile("/proc/self/comm", []byte(relayName), 0) // sets the process name; Linux only
	go releaseStderr(ctx, pid)

	socket := filepath.Join(dir, "pkcs11")
	log := slog.New(slog.NewTextHandler(a.Err, nil)).With("process", relayName, "socket", socket)
	client := relay.New(relay.Config{
		Dial: func(ctx context.Context) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
		ReconnectTimeout: o.reconnectTimeout, Program: name, PID: pid, Log: log,
	})
	// logFailure sends a failed PKCS #11 call to the agent's log, and falls back to the relay's own log.
	logFailure := func(function, subject string, err error) {
		if err == nil || errors.As(err, new(*api.Error)) || errors.Is(err, context.Canceled) {
			return // after an API error, the agent has either logged it or is unavailable
		}
		text := function + ": " + api.Plain(err.Error())
		if sendErr := client.Report(ctx, subject, text); sendErr != nil {
			log.Warn(text, "key", subject)
		}
	}
	token, err := pkcs11.New(pkcs11.Config{Custodian: client, Origin: client, Report: logFailure})
	if err != nil {
		return err
	}
	return serveStdio(ctx, token)
}

// startDetachedRelay starts the relay as a separate process and does not wait for it, so that this process can exit.
//
// This process is the child that p11-kit started, and the program waits for it on exit. The relay may have to run for
// longer than the program: a daemon that the program forks inherits the connection and holds it open.
func startDetachedRelay(a *cli.App, arguments []string) error {
	in, _ := a.In.(*os.File)
	if info, err := in.Stat(); err != nil || info.Mode()&(fs.ModeSocket|fs.ModeNamedPipe) == 0 {
		return usage.Errorf("a relay must be started by p11-kit: add --env to print the address that p11-kit needs")
	}
	parent := lookupProgram("pkcs11", os.Getppid(), os.Getuid())
	c := &exec.Cmd{
		Path: executablePath(), Args: append([]string{relayName}, arguments...), Dir: "/",
		// GOMAXPROCS is limited because a server may have many relays.
		Env:   []string{fmt.Sprintf("%s=%d:%s", relayProgramVar, parent.PID, parent.Name), "GOMAXPROCS=1"},
		Stdin: in, Stdout: os.Stdout, Stderr: os.Stderr, SysProcAttr: &syscall.SysProcAttr{Setsid: true},
	}
	return c.Start()
}

// releaseStderr redirects the inherited stderr to /dev/null once the program pid has exited, unless stderr is a regular
// file. The relay may go on serving a daemon that the program forked, and a reader of the program's output would
// otherwise keep waiting for EOF.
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
		// Unlike the /proc directory itself, this link is unreadable as soon as the process is a zombie.
		if _, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", pid)); errors.Is(err, fs.ErrNotExist) {
			break
		}
	}

	if null, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0); err == nil {
		_ = unix.Dup2(int(null.Fd()), syscall.Stderr)
		null.Close()
	}
}
