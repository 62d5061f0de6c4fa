// Package agentcmd implements nodectl agent, which lets local programs use the cluster's keys over PKCS #11, Vault's
// Transit API, the ssh-agent protocol and Kubernetes KMS. The packages under node/agent implement those protocols; this
// package provides the sockets, environment variables and logging. Start with runAgent.
//
// Programs act with the permissions of the client whose key the agent uses. File permissions control access to the Unix
// sockets. The optional TCP port for Vault clients is restricted to loopback, and requires a token.
package agentcmd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/relay"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
)

// agentOptions are the flags of nodectl agent.
type agentOptions struct {
	dir, state, group string
	certificates      string
	prefix, sshPrefix string
	kmsKey            string
	listen, metrics   string
	protocols         []string // nil without --protocols
	env, stdio, relay bool
	keepKeys          bool
	reconnectTimeout  time.Duration
}

// Command returns the nodectl agent command. By default the command serves sockets, and three flags select other modes:
//
//   - --env prints the environment variables of a running agent.
//   - --relay runs a relay, a proxy for one PKCS #11 program that reconnects when the agent restarts.
//   - --stdio serves PKCS #11 to the parent process alone.
//
// tuneRuntime, if not nil, adapts the Go runtime to the load. It runs in a goroutine while the agent serves sockets.
func Command(a *cli.App, tuneRuntime func()) *cobra.Command {
	var o agentOptions
	c := &cobra.Command{
		Use:   "agent [flags] [-- COMMAND ARGS...]",
		Short: "offer keys to other programs over PKCS#11, Transit, ssh-agent and KMS",
		Long: `Opens sockets in a folder. Through them other programs use the cluster's keys, with
the permissions of the client whose key the agent uses:

  pkcs11   PKCS#11, by the module of p11-kit: openssl, nginx, GnuTLS, Java, ssh
  vault    the API of Vault's Transit engine: SOPS, cosign, Vault's own auto-unseal
  ssh      ssh-agent: ssh, git, ssh-keygen
  kms      KMS v2 of Kubernetes, with --kms-key

It prints the variables that tell these programs where the sockets are, and runs
until it is stopped. With --env it only prints the variables of a running agent.
With a COMMAND it runs that command with these variables, and ends when the
command ends. Variables that name another ssh-agent or another Vault stay as they
are, unless --protocols names that protocol.

A program that uses PKCS#11 loses its keys when the agent restarts. Give servers
the address of --env --relay instead: with it they keep working.

The sockets need no password: only this user can open them, and with --group its members.
docs/integration/agent.md leads to a recipe for each program.`,
		Example: `  nodectl agent --dir /run/app &
  eval "$(nodectl agent --dir /run/app --env)"
  eval "$(nodectl agent --dir /run/app --env --relay)"
  nodectl agent --protocols vault -- sops decrypt secrets.yaml`,
		Args: cobra.ArbitraryArgs,
		RunE: func(c *cobra.Command, command []string) error {
			if err := o.checkProtocols(); err != nil {
				return err
			}
			if err := o.checkRelay(c, command); err != nil {
				return err
			}
			switch {
			case o.env:
				return printVariables(c.Context(), a, o)
			case o.relay:
				return runRelay(c.Context(), a, o)
			case o.stdio:
				return runStdioAgent(c.Context(), a, o)
			}
			if tuneRuntime != nil {
				go tuneRuntime()
			}
			return runAgent(c.Context(), a, o, command)
		},
	}

	flags := c.Flags()
	flags.SetInterspersed(false) // flags after COMMAND belong to that command
	flags.StringVar(&o.dir, "dir", "",
		"`FOLDER` for the sockets; default: keycustodian in $XDG_RUNTIME_DIR, or $RUNTIME_DIRECTORY of a service")
	flags.StringVar(&o.state, "state", "",
		"`FOLDER` for Vault's tokens and mounts, and kms.json; default: keycustodian in $XDG_STATE_HOME, or $STATE_DIRECTORY of a service")
	flags.StringSliceVar(&o.protocols, "protocols", nil,
		"`NAMES` of the protocols to serve, or with --env to print, as pkcs11,ssh; their variables are set even if in use; default: all")
	flags.StringVar(&o.group, "group", "", "`GROUP` whose members may use the sockets too")
	flags.StringVar(&o.prefix, "prefix", "",
		"`PREFIX` of the keys that PKCS#11 shows, and of those that programs make through it")
	flags.BoolVar(&o.keepKeys, "pkcs11-keep-keys", false,
		"refuse C_DestroyObject for keys, even if the client has permission to delete them")
	flags.StringVar(&o.sshPrefix, "ssh-prefix", ssh.DefaultPrefix, "`PREFIX` of the keys that ssh is offered")
	flags.StringVar(&o.certificates, "certificates", "",
		"`FOLDER` with certificates for the keys: X.509 for PKCS#11, *.pub for ssh")
	flags.StringVar(&o.kmsKey, "kms-key", "", "AES `KEY` with which Kubernetes encrypts; opens the socket kms")
	flags.StringVar(&o.listen, "listen", "",
		"`HOST:PORT` on loopback for Vault's clients that cannot use a socket; they need the token in the file vault-token")
	flags.StringVar(&o.metrics, "metrics", "", "`HOST:PORT` for Prometheus")
	cli.AddWaitFlags(c, &a.Approval.Wait, new(bool),
		"let programs wait for the approvals that a key needs; otherwise their calls fail until those are given")
	flags.StringVar(&a.Approval.Reason, "reason", "", "`TEXT` for the approvers of such calls")
	a.AddAttachFlag(c)
	flags.BoolVar(&o.env, "env", false, "print the variables of the agent that runs in --dir")
	flags.BoolVar(&o.stdio, "stdio", false,
		"speak p11-kit's protocol on standard input and output, for \"remote: |nodectl agent --stdio\" in a module file of p11-kit")
	flags.BoolVar(&o.relay, "relay", false,
		"with --env: print the address of PKCS#11 that outlasts restarts of the agent; alone: be the relay that this address starts")
	cli.DurationVar(flags, &o.reconnectTimeout, "patience", relay.DefaultReconnectTimeout,
		"`DURATION` for which a relay waits for an unavailable agent")
	return c
}

// runAgent serves the agent's sockets until ctx is done or a listener fails. If command is not empty, runAgent instead
// runs it and serves until it exits.
func runAgent(ctx context.Context, a *cli.App, o agentOptions, command []string) error {
	hasCommand := len(command) > 0
	level := slog.LevelInfo
	if hasCommand {
		level = slog.LevelWarn // the command writes to stderr too
	} else {
		service.IgnoreHUPAndPIPE() // with a command, runCommand does this once SIGHUP can be forwarded
	}
	requests := newRequestLog(a.Err, level)
	defer requests.flush()
	session, server, err := connectAgent(ctx, a, o, requests)
	if err != nil {
		return err
	}
	defer session.Close()
	if err := server.checkOptions(ctx); err != nil {
		return err
	}

	sockets, err := openSockets(a, o, hasCommand)
	if err != nil {
		return err
	}
	defer sockets.close()

	// Start the servers and the background tasks.
	if hasCommand {
		ctx = context.WithoutCancel(ctx) // the command needs its keys until it exits
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	failed := make(chan error, len(sockets.list)+1) // one result for each socket, and one for the metrics port
	var serving sync.WaitGroup
	for _, socket := range sockets.list {
		serving.Go(func() { failed <- server.serve(ctx, socket) })
	}
	if o.metrics != "" {
		listener, err := net.Listen("tcp", o.metrics)
		if err != nil {
			return cli.WithHint("choose another port", fmt.Errorf("metrics: %w", err))
		}
		a.Infof("for Prometheus: http://%s/metrics", listener.Addr())
		go func() {
			failed <- server.serveHTTP(ctx, agentSocket{Listener: listener},
				&http.Server{Handler: requests.metricsHandler()})
		}()
	}
	go requests.flushLoop(ctx)
	go session.RefreshLoop(ctx, time.Tick(fileCheckInterval), requests.logger)

	// Pass the sockets' addresses to the command, or else print them.
	variables := socketVariables(a, o, sockets.list)
	if hasCommand {
		return runCommand(a, append(variables, withOpenBao(a.Getenv, sockets.tcpVariables())...), command)
	}
	if sockets.tcpAddr != "" {
		a.Infof("for Vault's clients that cannot use a socket: VAULT_ADDR=http://%s, with the token in %s",
			sockets.tcpAddr, sockets.tokenFile)
	}
	if err := a.PrintResult(variables, exports(variables)); err != nil && !errors.Is(err, syscall.EPIPE) {
		return err
	}

	// Notify systemd, and serve until shutdown.
	daemon.NotifyOrWarn(a.Getenv, requests.logger, "READY=1")
	select {
	case <-ctx.Done():
	case err = <-failed:
	}
	daemon.NotifyOrWarn(a.Getenv, requests.logger, "STOPPING=1")
	cancel()
	serving.Wait()
	return err
}

// connectAgent connects to the cluster as the client whose permissions the programs will have, and builds the server.
// It also makes the process non-dumpable and replaces the default logger. The caller must close the session.
func connectAgent(
	ctx context.Context, a *cli.App, o agentOptions, requests *requestLog,
) (*cli.Session, *agentServer, error) {
	if err := service.SetNonDumpable(); err != nil {
		return nil, nil, err
	}
	a.Approval.Progress = func(p api.Pending) {
		requests.logger.Warn("a call waits for approvals: nodectl ceremony approve "+p.Ceremony,
			"approvals", p.Approvals, "needed", p.Needed)
	}
	// If SSH_AUTH_SOCK is this agent's own socket, the agent cannot use a client key in ssh-agent, because it would
	// call itself. Connect returns the error for that case only if it needs ssh-agent.
	a.SSHAgentErr = checkSSHAgentLoop(a, o)
	session, err := a.Connect(ctx)
	if err != nil {
		return nil, nil, err
	}
	if session.Signer == nil {
		session.Close()
		return nil, nil, cli.WithHint("leave out --addr and NODECTL_ADDR, or name the nodes' ports",
			cli.UsageErrorf("a node's own socket does not act on keys: the agent needs a client's key"))
	}

	var stateDir string
	if o.kmsKey != "" {
		if stateDir, err = ensureStateDir(a, o.state); err != nil {
			session.Close()
			return nil, nil, err
		}
	}

	slog.SetDefault(requests.logger) // golang.org/x/crypto/ssh/agent logs there
	custodian := agent.Recorded(agent.FromClient(session.Client), requests.add)
	server := &agentServer{custodian: custodian, options: o, stateDir: stateDir, requests: requests}
	if server.vault, err = vaultConfig(a, o, custodian, session.Signer.Public()); err != nil {
		session.Close()
		return nil, nil, err
	}
	server.vault.Log = requests.logger

	// The origin supplies the PKCS #11 token's key prefix, and the cluster ID from which its serial number is derived.
	server.origin.prefix = o.prefix
	if session.File != nil {
		server.origin.id, server.origin.whoAmI = session.File.Cluster.ID, session.Client.WhoAmI
	}
	return session, server, nil
}

// fileCheckInterval is how often the agent checks whether to refresh its cluster file, for example after a
// failed write.
const fileCheckInterval = 5 * time.Second
