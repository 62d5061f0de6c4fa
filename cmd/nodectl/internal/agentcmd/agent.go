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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/agent/relay"
	"github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// agentOptions are the flags of nodectl agent.
type agentOptions struct {
	dir, state, group string
	certificates      string
	prefix, sshPrefix string
	sshAuthority      string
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
		Long: `Opens Unix sockets through which other programs can use the cluster's keys. The agent
connects to the cluster as a client, and the programs get that client's permissions.

  pkcs11   PKCS#11, through the p11-kit module: openssl, nginx, GnuTLS, Java, ssh
  vault    the API of Vault's Transit engine: SOPS, cosign, Vault's own auto-unseal
  ssh      ssh-agent: ssh, git, ssh-keygen
  kms      Kubernetes KMS v2; requires --kms-key

The agent prints the environment variables that point programs to its sockets, and
runs until it is stopped. --env only prints the variables of a running agent. If you
specify a COMMAND, the agent runs it with these variables and exits when it does.
Variables that already point to another ssh-agent or Vault are left unchanged, unless
you list that protocol in --protocols.

A PKCS#11 program loses access to its keys when the agent restarts. For servers, use
the address that --env --relay prints instead, which reconnects automatically.

The sockets need no password. Only the agent's user and the members of --group can
open them. See docs/integration/agent.md for instructions for each program.`,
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
		"`DIR` for the sockets; default: $XDG_RUNTIME_DIR/keycustodian or ~/.cache/keycustodian, "+
			"or $RUNTIME_DIRECTORY in a systemd service")
	flags.StringVar(&o.state, "state", "",
		"`DIR` for Vault tokens, Vault mounts and kms.json; "+
			"default: $XDG_STATE_HOME/keycustodian, or $STATE_DIRECTORY in a systemd service")
	flags.StringSliceVar(&o.protocols, "protocols", nil,
		"`NAMES` of the protocols to serve (or print, with --env), such as pkcs11,ssh; "+
			"overrides their existing environment variables; default: all")
	flags.StringVar(&o.group, "group", "", "`GROUP` whose members may use the sockets too")
	flags.StringVar(&o.prefix, "prefix", "",
		"show only keys with this name `PREFIX` over PKCS#11, and create new PKCS#11 keys under it")
	flags.BoolVar(&o.keepKeys, "pkcs11-keep-keys", false,
		"refuse C_DestroyObject for keys, even if the client has permission to delete them")
	flags.StringVar(&o.sshPrefix, "ssh-prefix", ssh.DefaultPrefix, "offer only keys with this name `PREFIX` to ssh")
	flags.StringVar(&o.sshAuthority, "ssh-authority", "",
		"offer only this `KEY` to ssh, and sign only certificates with it; other keys sign no certificates")
	cli.RejectEmpty(c, "ssh-authority")
	flags.StringVar(&o.certificates, "certificates", "",
		"`DIR` containing certificates for the keys: X.509 for PKCS#11, *.pub for ssh")
	flags.StringVar(&o.kmsKey, "kms-key", "", "AES `KEY` that Kubernetes encrypts with; enables the kms socket")
	flags.StringVar(&o.listen, "listen", "",
		"loopback `HOST:PORT` for Vault clients that cannot use a Unix socket; "+
			"they must send the token from the vault-token file")
	flags.StringVar(&o.metrics, "metrics", "", "serve Prometheus metrics on `HOST:PORT`")
	cli.AddWaitFlags(c, &a.Approval.Wait, new(bool),
		"make programs wait when a key requires approval; by default their requests fail until approved")
	flags.StringVar(&a.Approval.Reason, "reason", "", "`TEXT` shown to the approvers when a request requires approval")
	a.AddAttachFlag(c)
	flags.BoolVar(&o.env, "env", false, "print the environment variables of the agent running in --dir")
	flags.BoolVar(&o.stdio, "stdio", false,
		"serve the p11-kit protocol on stdin and stdout, "+
			"for \"remote: |nodectl agent --stdio\" in a p11-kit module file")
	flags.BoolVar(&o.relay, "relay", false,
		"with --env, print a PKCS#11 address that survives agent restarts; "+
			"without --env, run the relay that p11-kit starts for that address")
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
	conn, server, err := connectAgent(ctx, a, o, requests)
	if err != nil {
		return err
	}
	defer conn.close()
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
			return cli.WithHint("choose another port with --metrics", fmt.Errorf("cannot serve metrics: %w", err))
		}
		a.Infof("serving metrics for Prometheus: http://%s/metrics", listener.Addr())
		go func() {
			failed <- server.serveHTTP(ctx, agentSocket{Listener: listener},
				&http.Server{Handler: requests.metricsHandler()})
		}()
	}
	go requests.flushLoop(ctx)
	go conn.followClusterFile(ctx, time.Tick(fileCheckInterval), func(ctx context.Context, session *cli.Session) {
		server.origin.setCluster(session.File.Cluster.ID)
		session.RefreshLoop(ctx, time.Tick(fileCheckInterval), requests.logger)
	})

	// Pass the sockets' addresses to the command, or else print them.
	variables := socketVariables(a, o, sockets.list)
	if hasCommand {
		return runCommand(a, append(variables, withOpenBao(a.Getenv, sockets.tcpVariables())...), command)
	}
	if sockets.tcpAddr != "" {
		a.Infof("Vault clients that cannot use a Unix socket can set VAULT_ADDR=http://%s, with the token in %s",
			sockets.tcpAddr, sockets.tokenFile)
	}
	if err := a.PrintResult(variables, exports(variables)); err != nil && !errors.Is(err, syscall.EPIPE) {
		return err
	}

	// Notify systemd, and serve until shutdown.
	daemon.NotifyOrWarn(requests.logger, "READY=1")
	select {
	case <-ctx.Done():
	case err = <-failed:
	}
	daemon.NotifyOrWarn(requests.logger, "STOPPING=1")
	cancel()
	serving.Wait()
	return err
}

// connectAgent connects to the cluster as the client whose permissions the programs will have, and builds the server.
// It also makes the process non-dumpable and replaces the default logger. The caller must close the connection.
func connectAgent(
	ctx context.Context, a *cli.App, o agentOptions, requests *requestLog,
) (*connection, *agentServer, error) {
	if err := service.SetNonDumpable(); err != nil {
		return nil, nil, err
	}
	a.Approval.Progress = func(p api.Pending) {
		requests.logger.Warn("a request is waiting for approval: approvers must run nodectl approve "+
			p.Ceremony,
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
		return nil, nil, cli.WithHint("omit --addr and unset NODECTL_ADDR. To select nodes, specify them as HOST:PORT",
			usage.Errorf("a node's local socket does not allow key operations: "+
				"the agent must connect with a client key"))
	}

	var stateDir string
	if o.kmsKey != "" {
		if stateDir, err = ensureStateDir(a, o.state); err != nil {
			session.Close()
			return nil, nil, err
		}
	}

	slog.SetDefault(requests.logger) // golang.org/x/crypto/ssh/agent logs there
	conn := newConnection(session, requests.logger)
	custodian := custodian.Recorded(custodian.FromClientFunc(conn.client), requests.add)
	server := &agentServer{custodian: custodian, options: o, stateDir: stateDir, requests: requests}
	if server.vault, err = vaultConfig(a, o, custodian, session.Signer.Public()); err != nil {
		session.Close()
		return nil, nil, err
	}
	server.vault.Log = requests.logger

	// The origin supplies the PKCS #11 token's key prefix, and the cluster ID from which its serial number is derived.
	server.origin.prefix = o.prefix
	server.origin.setCluster(session.File.Cluster.ID)
	server.origin.whoAmI = func(ctx context.Context) (api.Identity, error) { return conn.client().WhoAmI(ctx) }
	return conn, server, nil
}
