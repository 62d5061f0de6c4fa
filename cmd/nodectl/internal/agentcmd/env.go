package agentcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// variable is an environment variable.
type variable struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

// exports returns a function that writes variables as shell export commands.
func exports(variables []variable) func(io.Writer) {
	return func(w io.Writer) {
		for _, v := range variables {
			fmt.Fprintf(w, "export %s=%s\n", v.Name, words.ShellQuote(v.Value))
		}
	}
}

// agentStartTimeout is how long an agent may take to open its sockets.
const agentStartTimeout = 5 * time.Second

// printVariables implements --env: it prints the environment variables of the agent in the socket directory. It waits
// up to agentStartTimeout for an agent that is still starting.
//
// With --relay it prints only the address of a relay, a PKCS #11 proxy that reconnects when the agent restarts.
func printVariables(ctx context.Context, a *cli.App, o agentOptions) error {
	dir, err := resolveSocketDir(a, o.dir)
	if err != nil {
		return err
	}
	if o.relay {
		o.protocols = []string{"pkcs11"}
	}

	ctx, cancel := context.WithTimeout(ctx, agentStartTimeout)
	defer cancel()
	for {
		open, err := probeSocketsWhenReady(ctx, dir, o)
		if err != nil {
			return cli.WithHint("ask the agent's owner to restart it with --group set to one of your groups", err)
		}
		// The agent is ready once some socket is open, as well as that of every protocol listed in --protocols.
		missing := o.missingProtocol(open)
		if open != nil && missing == "" {
			if o.relay {
				return printRelayAddress(a, dir, o.reconnectTimeout)
			}
			variables := socketVariables(a, o, open)
			return a.PrintResult(variables, exports(variables))
		}
		select {
		case <-ctx.Done():
			if missing != "" {
				return cli.WithHint(
					"start one: nodectl agent --dir "+words.ShellQuote(dir)+
						" --protocols "+strings.Join(o.protocols, ","),
					fmt.Errorf("no agent is serving %s in %s", missing, dir))
			}
			return cli.WithHint("start one: nodectl agent --dir "+words.ShellQuote(dir),
				fmt.Errorf("no agent is listening in %s", dir))
		case <-time.After(agentStartTimeout / 50): // the poll interval
		}
	}
}

// probeSocketsWhenReady is like probeSockets, but allows for an agent that is still opening its sockets. An agent
// accepts connections only after it has opened them all. The function therefore connects, sends nothing, and waits for
// the agent to close the connection before probing again.
func probeSocketsWhenReady(ctx context.Context, dir string, o agentOptions) ([]agentSocket, error) {
	found, err := probeSockets(dir, o)
	if found == nil {
		return nil, err
	}
	if conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: found[0].path}); err == nil {
		defer conn.Close()
		defer context.AfterFunc(ctx, func() { conn.Close() })()
		if err := conn.CloseWrite(); err == nil {
			_, _ = conn.Read(make([]byte, 1))
		}
	}
	return probeSockets(dir, o)
}

// probeSockets returns the sockets in dir that --protocols allows and on which a server is listening. Their Listener
// fields are nil. It fails if the current user is not permitted to connect.
func probeSockets(dir string, o agentOptions) (open []agentSocket, err error) {
	for _, p := range protocols {
		if !o.allows(p.name) {
			continue
		}
		path := filepath.Join(dir, p.name)
		if err := checkListening(path); errors.Is(err, fs.ErrPermission) {
			return nil, fmt.Errorf("cannot connect to the agent's sockets in %s: %w", dir, fs.ErrPermission)
		} else if err == nil {
			open = append(open, agentSocket{protocol: p, path: path})
		}
	}
	return open, nil
}

// runCommand runs command with additional environment variables and waits for it to exit. It forwards the signals that
// it catches, except SIGINT and SIGQUIT, which a terminal also sends to the command itself.
func runCommand(a *cli.App, variables []variable, command []string) error {
	c := exec.Command(command[0], command[1:]...)
	c.Stdin, c.Stdout, c.Stderr = a.In, a.Out, a.Err
	c.Env = os.Environ()
	for _, v := range variables {
		c.Env = append(c.Env, v.Name+"="+v.Value)
	}

	service.IgnoreHUPAndPIPE()
	signals := make(chan os.Signal, 10)
	signal.Notify(signals,
		syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGUSR1, syscall.SIGUSR2)
	defer signal.Stop(signals)
	if err := c.Start(); err != nil {
		return &cli.ExitError{Code: startFailureCode(err), Cause: err}
	}

	exited := make(chan error, 1)
	go func() { exited <- c.Wait() }()
	for {
		select {
		case s := <-signals:
			if s != syscall.SIGINT && s != syscall.SIGQUIT {
				_ = c.Process.Signal(s) // the command may already have exited
			}
		case err := <-exited:
			return toExitError(err)
		}
	}
}

// startFailureCode returns the exit code that shells use for a command that is not found (127) or cannot run (126).
func startFailureCode(err error) int {
	if errors.Is(err, exec.ErrNotFound) || errors.Is(err, fs.ErrNotExist) {
		return 127
	}
	return 126
}

// toExitError converts the result of [exec.Cmd.Wait] so that nodectl exits with the command's status.
func toExitError(err error) error {
	var exit *exec.ExitError
	if !errors.As(err, &exit) {
		return err
	}
	if status, ok := exit.Sys().(syscall.WaitStatus); ok && status.Signaled() {
		return &cli.ExitError{Code: 128 + int(status.Signal())} // as in shells
	}
	return &cli.ExitError{Code: exit.ExitCode()}
}
