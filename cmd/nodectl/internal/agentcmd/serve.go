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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/relay"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/system/accept"
	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/kms"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/agent/ssh"
	"github.com/keycustodian/keycustodian/node/agent/vault"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// served has what all sockets of an agent share.
type served struct {
	custodian agent.Custodian
	options   agentOptions
	origin    tokenOrigin
	state     string // a folder; empty without --kms-key
	vault     vault.Config
	uses      *useLog
}

// kmsCheckTime is how long the check of --kms-key waits for the cluster.
const kmsCheckTime = 5 * time.Second

// check returns an error for settings that cannot work. If the cluster does not answer yet, the
// agent starts anyway.
func (s *served) check(ctx context.Context) error {
	if folder := s.options.certificates; folder != "" {
		if info, err := os.Stat(folder); err != nil {
			return fmt.Errorf("--certificates: %w", err)
		} else if !info.IsDir() {
			return cli.UsageErrorf("--certificates %s: want a folder", folder)
		}
	}
	if s.options.kmsKey == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(agent.WithProgram(ctx, programOf("kms", os.Getpid(), os.Getuid())), kmsCheckTime)
	defer cancel()
	key, err := s.custodian.Key(ctx, s.options.kmsKey)
	var said *api.Error
	switch {
	case err == nil && !strings.HasPrefix(key.Type, "aes-"):
		return cli.UsageErrorf("--kms-key %s: want an AES key, not one of type %s", key.Name, key.Type)
	case errors.As(err, &said) && said.Code.Exit() != api.ExitRetry:
		return fmt.Errorf("--kms-key: %w", err)
	}
	return nil
}

// serve answers on one socket until ctx ends.
func (s *served) serve(ctx context.Context, socket agentSocket) error {
	if !s.options.allows(socket.name) {
		// systemd keeps its socket open, so a program would wait for ever if nobody accepted.
		return s.each(ctx, socket, func(context.Context, net.Conn) error { return nil })
	}
	switch socket.name {
	case "pkcs11":
		token, err := s.pkcs11()
		if err != nil {
			return err
		}
		return s.each(ctx, socket, s.programOrRelay(token))
	case "ssh":
		return s.ssh(ctx, socket)
	case "kms":
		server, err := kms.New(s.custodian, kms.Config{Key: s.options.kmsKey, State: filepath.Join(s.state, "kms.json")})
		if err != nil {
			return err
		}
		return s.http(ctx, socket, server)
	}
	config := s.vault
	config.Token, config.Refused = socket.token, s.uses.addRefusal
	return s.http(ctx, socket, &http.Server{Handler: vault.New(config)})
}

// ssh serves until ctx ends, and then answers the requests that it has.
func (s *served) ssh(ctx context.Context, socket agentSocket) error {
	config := ssh.Config{Prefix: s.options.sshPrefix, Folder: s.options.certificates, Log: s.uses.logger, Memory: &ssh.Memory{}}
	requests, cancel := service.WithGracePeriod(ctx)
	defer cancel()
	defer context.AfterFunc(ctx, func() { socket.Close() })()
	return unlessEnded(ctx, s.each(requests, socket, func(request context.Context, conn net.Conn) error {
		if local, ok := conn.(*net.UnixConn); ok {
			defer context.AfterFunc(ctx, func() { local.CloseRead() })()
		}
		request, watched, stop := untilGone(request, conn)
		defer stop()
		return sshagent.ServeAgent(ssh.New(request, s.custodian, config), watched)
	}))
}

// untilGone returns a context that ends if a call waits for approvals and the program has closed its
// connection. It is for a server that does not read during a call, which then uses watched instead of
// conn. Other calls go on: a program may close only its half, and still read the answer.
func untilGone(ctx context.Context, conn net.Conn) (_ context.Context, watched io.ReadWriter, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	gone, leave := context.WithCancel(context.Background())
	requests, read := io.Pipe()
	go func() {
		defer leave()
		_, err := io.Copy(read, conn)
		read.CloseWithError(err)
	}()
	ctx = approvalwait.WithObserver(ctx, func() func() {
		forget := context.AfterFunc(gone, cancel)
		return func() { forget() }
	})
	watched = struct {
		io.Reader
		io.Writer
	}{requests, conn}
	return ctx, watched, func() {
		cancel()
		requests.Close()
	}
}

func (s *served) pkcs11() (*pkcs11.Server, error) {
	return pkcs11.New(pkcs11.Config{
		Custodian: s.custodian, Origin: &s.origin, Prefix: s.options.prefix, Certificates: s.options.certificates,
		Report: s.reportPKCS11(agent.Program{Protocol: "pkcs11"}), KeepKeys: s.options.keepKeys,
	})
}

// programOrRelay returns what answers a connection to the socket pkcs11.
func (s *served) programOrRelay(token *pkcs11.Server) func(context.Context, net.Conn) error {
	relays := &relay.Server{
		Custodian: s.custodian, Cluster: s.origin.clusterID, Prefix: s.options.prefix,
		Certificates: token.Certificates, DenyDelete: s.options.keepKeys,
		Report: func(p agent.Program, key, text string) {
			s.uses.add(agent.Use{Program: p, Operation: "relay", Key: key, Err: errors.New(text)})
		},
	}
	return func(ctx context.Context, conn net.Conn) error {
		peer := programAt(conn, "pkcs11")
		conn, isRelay, err := relay.Detect(conn)
		switch {
		case err != nil:
			return err
		case isRelay:
			return relays.Serve(ctx, conn, peer)
		}
		return token.WithReport(s.reportPKCS11(peer)).Serve(ctx, conn)
	}
}

// reportPKCS11 returns a function that counts a program's calls that failed before a node was asked.
// All others are counted as uses of the custodian.
func (s *served) reportPKCS11(program agent.Program) func(function, subject string, err error) {
	return func(function, subject string, err error) {
		if err != nil && !errors.As(err, new(*api.Error)) && !errors.As(err, new(*client.UnreachableError)) {
			s.uses.add(agent.Use{Program: program, Operation: function, Key: subject, Err: err})
		}
	}
}

// agentOnPipes serves the program that started this process, over stdin and stdout.
func agentOnPipes(ctx context.Context, a *cli.App, o agentOptions) error {
	service.IgnoreHUPAndPIPE()
	uses := newUseLog(a.Err, slog.LevelWarn)
	defer uses.flush()
	s, served, err := agentClient(ctx, a, o, uses)
	if err != nil {
		return err
	}
	defer s.Close()
	token, err := served.pkcs11()
	if err != nil {
		return err
	}
	parent := programOf("pkcs11", os.Getppid(), os.Getuid())
	return serveStdio(agent.WithProgram(ctx, parent), token.WithReport(served.reportPKCS11(parent)))
}

// serveStdio serves until the input or ctx ends. It does not wait for Serve then, because closing
// stdin does not interrupt a read.
func serveStdio(ctx context.Context, token *pkcs11.Server) error {
	ended := make(chan error, 1)
	go func() { ended <- token.Serve(ctx, pipes{os.Stdin, os.Stdout}) }()
	select {
	case err := <-ended:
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

// each answers every connection in a goroutine of its own. Once the socket is closed, it returns when these have ended.
func (s *served) each(ctx context.Context, socket agentSocket, answer func(context.Context, net.Conn) error) error {
	defer context.AfterFunc(ctx, func() { socket.Close() })()
	listener := accept.WithRetry(socket, s.uses.logger)
	var open sync.WaitGroup
	for {
		conn, err := listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			open.Wait()
		}
		if err != nil {
			return unlessEnded(ctx, err)
		}
		open.Go(func() {
			defer conn.Close()
			defer s.outlivePanic(socket.name)
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			err := answer(agent.WithProgram(ctx, programAt(conn, socket.name)), conn)
			if err != nil && !errors.Is(err, io.EOF) && ctx.Err() == nil {
				s.uses.logger.Warn("a program's connection failed", "protocol", socket.name, "error", err)
			}
		})
	}
}

// outlivePanic lets a panic end only its connection, as net/http does. It must be deferred.
func (s *served) outlivePanic(protocol string) {
	if cause := recover(); cause != nil {
		s.uses.logger.Error("a panic ended a program's connection", "protocol", protocol, "panic", cause, "stack", string(debug.Stack()))
	}
}

func unlessEnded(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

func (s *served) http(ctx context.Context, socket agentSocket, server *http.Server) error {
	server.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		return agent.WithProgram(ctx, programAt(conn, socket.name))
	}
	return service.ServeHTTP(ctx, server, socket, s.uses.logger)
}

// programAt returns the program at the other end of a connection, as far as the kernel tells.
func programAt(conn net.Conn, protocol string) agent.Program {
	if local, ok := conn.(*net.UnixConn); ok {
		if peer, err := unixsocket.PeerCredentials(local); err == nil {
			return programOf(protocol, peer.PID, peer.UID)
		}
	}
	return agent.Program{Protocol: protocol}
}

func programOf(protocol string, pid, uid int) agent.Program {
	name, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/comm") // empty without /proc
	return agent.Program{Protocol: protocol, PID: pid, UID: uid, Name: strings.TrimSpace(string(name))}
}
