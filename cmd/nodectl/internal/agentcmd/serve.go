package agentcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	sshagent "golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/system/accept"
	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
	"github.com/keycustodian/keycustodian/node/agent/kms"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/agent/relay"
	"github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

// An agentServer serves the sockets through which local programs use the cluster's keys. Each socket has one protocol:
// pkcs11, ssh, kms or vault. The agentServer holds the state that the sockets share.
type agentServer struct {
	custodian custodian.Custodian // sends key operations to the cluster, and records them in the requests field
	options   agentOptions
	origin    tokenOrigin // supplies the cluster ID and key prefix of the PKCS #11 token
	stateDir  string      // empty without --kms-key
	vault     transit.Config
	requests  *requestLog // aggregates the programs' requests for the log and for metrics
}

// kmsCheckTimeout is how long the check of --kms-key waits for the cluster.
const kmsCheckTimeout = 5 * time.Second

// checkOptions validates --certificates, --ssh-authority and --kms-key. An unavailable cluster is not an error, so that
// the agent can start before the cluster does.
func (s *agentServer) checkOptions(ctx context.Context) error {
	if dir := s.options.certificates; dir != "" {
		if info, err := os.Stat(dir); err != nil {
			return fmt.Errorf("--certificates: %w", err)
		} else if !info.IsDir() {
			return usage.Errorf("--certificates %s: must be a directory", dir)
		}
	}

	if ref := s.options.sshAuthority; ref != "" {
		if err := cli.CheckKeyRef(ref); err != nil {
			return err
		}
	}

	if s.options.kmsKey == "" {
		return nil
	}
	// Requests are attributed to the program in their context. This one is made by the agent's own process.
	ctx, cancel := context.WithTimeout(
		custodian.WithProgram(ctx, lookupProgram("kms", os.Getpid(), os.Getuid())), kmsCheckTimeout)
	defer cancel()
	key, err := s.custodian.Key(ctx, s.options.kmsKey)
	var apiErr *api.Error
	switch {
	case err == nil && !strings.HasPrefix(key.Type, "aes-"):
		return usage.Errorf("--kms-key %s: must be an AES key, but its type is %s", key.Name, key.Type)
	case errors.As(err, &apiErr) && apiErr.Code.Exit() != api.ExitRetry:
		// A node rejected the request, and not for a temporary reason (ExitRetry) such as a missing quorum.
		return fmt.Errorf("--kms-key: %w", err)
	}
	return nil
}

// serve serves the socket's protocol until ctx is done.
func (s *agentServer) serve(ctx context.Context, socket agentSocket) error {
	if !s.options.allows(socket.name) {
		// systemd passed a socket that --protocols excludes. Accept each connection and close it at once. Closing only
		// the listener would leave programs hanging, because systemd holds the socket open too.
		return s.acceptLoop(ctx, socket, func(context.Context, net.Conn) error { return nil })
	}
	switch socket.name {
	case "pkcs11":
		token, err := s.newPKCS11Server()
		if err != nil {
			return err
		}
		return s.acceptLoop(ctx, socket, s.pkcs11Handler(token))
	case "ssh":
		return s.serveSSH(ctx, socket)
	case "kms":
		server, err := kms.New(s.custodian,
			kms.Config{Key: s.options.kmsKey, State: filepath.Join(s.stateDir, "kms.json")})
		if err != nil {
			return err
		}
		return s.serveHTTP(ctx, socket, server)
	}

	// The remaining protocol is vault. socket.token is the secret that TCP clients must send, not a PKCS #11 token.
	config := s.vault
	config.Token, config.Refused = socket.token, s.requests.addRefusal
	return s.serveHTTP(ctx, socket, &http.Server{Handler: transit.New(config)})
}

// serveSSH serves the ssh-agent protocol until ctx is done, and then allows pending requests a grace period to finish.
func (s *agentServer) serveSSH(ctx context.Context, socket agentSocket) error {
	config := ssh.Config{Prefix: s.options.sshPrefix, Authority: s.options.sshAuthority, Folder: s.options.certificates,
		Log: s.requests.logger, Memory: &ssh.Memory{}}
	graceCtx, cancel := service.WithGracePeriod(ctx)
	defer cancel()

	// When ctx is done, stop accepting connections and reading requests. The connections stay open for the pending
	// responses until graceCtx is done.
	defer context.AfterFunc(ctx, func() { socket.Close() })()
	return ignoreIfDone(ctx, s.acceptLoop(graceCtx, socket, func(connCtx context.Context, conn net.Conn) error {
		if local, ok := conn.(*net.UnixConn); ok {
			defer context.AfterFunc(ctx, func() { local.CloseRead() })()
		}
		connCtx, watched, stop := watchDisconnect(connCtx, conn)
		defer stop()
		return sshagent.ServeAgent(ssh.New(connCtx, s.custodian, config), watched)
	}))
}

// watchDisconnect returns a context that is cancelled if the program has closed conn while a call is waiting for
// approvals. Other calls continue, because a program may close only its write side and still read the response.
//
// It is intended for a server that does not read during a call, and so would not notice the disconnection. The server
// must use watched instead of conn, and call stop when it has finished.
func watchDisconnect(ctx context.Context, conn net.Conn) (_ context.Context, watched io.ReadWriter, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	disconnected, markDisconnected := context.WithCancel(context.Background())
	reader, writer := io.Pipe()
	go func() {
		defer markDisconnected()
		_, err := io.Copy(writer, conn)
		writer.CloseWithError(err)
	}()

	// The observer runs when a wait for approvals starts, and the function that it returns runs when that wait ends.
	ctx = approvalwait.WithObserver(ctx, func() func() {
		unregister := context.AfterFunc(disconnected, cancel)
		return func() { unregister() }
	})
	watched = struct {
		io.Reader
		io.Writer
	}{reader, conn}
	return ctx, watched, func() {
		cancel()
		reader.Close()
	}
}

func (s *agentServer) newPKCS11Server() (*pkcs11.Server, error) {
	return pkcs11.New(pkcs11.Config{
		Custodian: s.custodian, Origin: &s.origin, Prefix: s.options.prefix, Certificates: s.options.certificates,
		Report: s.pkcs11Reporter(custodian.Program{Protocol: "pkcs11"}), KeepKeys: s.options.keepKeys,
	})
}

// pkcs11Handler returns the connection handler for the pkcs11 socket, which accepts both p11-kit clients and relays.
// A relay is a proxy process that serves PKCS #11 to one program, and reconnects when the agent restarts.
func (s *agentServer) pkcs11Handler(token *pkcs11.Server) func(context.Context, net.Conn) error {
	relays := &relay.Server{
		Custodian: s.custodian, Cluster: s.origin.clusterID, Prefix: s.options.prefix,
		Certificates: token.Certificates, DenyDelete: s.options.keepKeys,
		Report: func(p custodian.Program, key, text string) {
			s.requests.add(custodian.Use{Program: p, Operation: "relay", Key: key, Err: errors.New(text)})
		},
	}
	return func(ctx context.Context, conn net.Conn) error {
		peer := peerProgram(conn, "pkcs11")
		conn, isRelay, err := relay.Detect(conn)
		switch {
		case err != nil:
			return err
		case isRelay:
			return relays.Serve(ctx, conn, peer)
		}
		return token.WithReport(s.pkcs11Reporter(peer)).Serve(ctx, conn)
	}
}

// pkcs11Reporter returns a function that records a program's PKCS #11 calls that failed locally. It skips an api.Error
// or an UnreachableError, which results from a request to the cluster that s.custodian has already recorded.
func (s *agentServer) pkcs11Reporter(program custodian.Program) func(function, subject string, err error) {
	return func(function, subject string, err error) {
		if err != nil && !errors.As(err, new(*api.Error)) && !errors.As(err, new(*client.UnreachableError)) {
			s.requests.add(custodian.Use{Program: program, Operation: function, Key: subject, Err: err})
		}
	}
}

// runStdioAgent implements --stdio: it serves PKCS #11 to the parent process over stdin and stdout.
func runStdioAgent(ctx context.Context, a *cli.App, o agentOptions) error {
	service.IgnoreHUPAndPIPE()
	requests := newRequestLog(a.Err, slog.LevelWarn)
	defer requests.flush()
	go requests.flushLoop(ctx)
	conn, server, err := connectAgent(ctx, a, o, requests)
	if err != nil {
		return err
	}
	defer conn.close()
	go conn.followClusterFile(ctx, time.Tick(fileCheckInterval), func(_ context.Context, session *cli.Session) {
		server.origin.setCluster(session.File.Cluster.ID)
	})
	token, err := server.newPKCS11Server()
	if err != nil {
		return err
	}
	parent := lookupProgram("pkcs11", os.Getppid(), os.Getuid())
	return serveStdio(custodian.WithProgram(ctx, parent), token.WithReport(server.pkcs11Reporter(parent)))
}

// serveStdio serves token until stdin reaches EOF or ctx is done. In the latter case it does not wait for Serve to
// return, because closing stdin does not interrupt a read.
func serveStdio(ctx context.Context, token *pkcs11.Server) error {
	done := make(chan error, 1)
	go func() { done <- token.Serve(ctx, pipes{os.Stdin, os.Stdout}) }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return nil
	}
}

// pipes combines two files into one connection.
type pipes struct{ in, out *os.File }

func (p pipes) Read(b []byte) (int, error)  { return p.in.Read(b) }
func (p pipes) Write(b []byte) (int, error) { return p.out.Write(b) }
func (p pipes) Close() error                { return errors.Join(p.in.Close(), p.out.Close()) }

// acceptLoop calls handle in a new goroutine for each connection. When ctx is done, it closes the socket and the
// connections. Once the socket is closed, it waits for the handlers and returns.
func (s *agentServer) acceptLoop(
	ctx context.Context, socket agentSocket, handle func(context.Context, net.Conn) error,
) error {
	defer context.AfterFunc(ctx, func() { socket.Close() })()
	listener := accept.WithRetry(socket, s.requests.logger)
	var handlers sync.WaitGroup
	for {
		conn, err := listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			handlers.Wait()
		}
		if err != nil {
			return ignoreIfDone(ctx, err)
		}
		handlers.Go(func() {
			defer conn.Close()
			defer s.recoverPanic(socket.name)
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			err := handle(custodian.WithProgram(ctx, peerProgram(conn, socket.name)), conn)
			if err != nil && !errors.Is(err, io.EOF) && ctx.Err() == nil {
				s.requests.logger.Warn("a program's connection failed; that program must reconnect to the agent",
					"protocol", socket.name, "error", err)
			}
		})
	}
}

// recoverPanic logs a panic and confines it to one connection, as net/http does. It must be deferred directly.
func (s *agentServer) recoverPanic(protocol string) {
	if cause := recover(); cause != nil {
		s.requests.logger.Error(
			"internal error: closed a program's connection after a panic; the agent keeps running. Report this bug",
			"protocol", protocol, "panic", cause, "stack", string(debug.Stack()))
	}
}

// ignoreIfDone returns err, or nil if ctx is done, since errors are expected during shutdown.
func ignoreIfDone(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

func (s *agentServer) serveHTTP(ctx context.Context, socket agentSocket, server *http.Server) error {
	server.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		return custodian.WithProgram(ctx, peerProgram(conn, socket.name))
	}
	return service.ServeHTTP(ctx, server, socket, s.requests.logger)
}

// peerProgram identifies the program at the other end of conn. Without peer credentials, only Protocol is set.
func peerProgram(conn net.Conn, protocol string) custodian.Program {
	if local, ok := conn.(*net.UnixConn); ok {
		if peer, err := unixsocket.PeerCredentials(local); err == nil {
			return lookupProgram(protocol, peer.PID, peer.UID)
		}
	}
	return custodian.Program{Protocol: protocol}
}

func lookupProgram(protocol string, pid, uid int) custodian.Program {
	name, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/comm") // empty without /proc
	return custodian.Program{Protocol: protocol, PID: pid, UID: uid, Name: strings.TrimSpace(string(name))}
}
