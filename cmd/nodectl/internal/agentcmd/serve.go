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
	"strconv"
	"strings"
	"time"

	sshagent "golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/unixsocket"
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
	cluster   string // its ID
	state     string // a folder; empty without --kms-key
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
			return cli.Usage("--certificates %s: want a folder", folder)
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
		return cli.Usage("--kms-key %s: want an AES key, not one of type %s", key.Name, key.Type)
	case errors.As(err, &said) && said.Code.Exit() != api.ExitRetry:
		return fmt.Errorf("--kms-key: %w", err)
	}
	return nil
}

// serve answers on one socket until ctx ends.
func (s *served) serve(ctx context.Context, socket agentSocket) error {
	switch socket.name {
	case "pkcs11":
		token, err := s.pkcs11()
		if err != nil {
			return err
		}
		return s.each(ctx, socket, func(ctx context.Context, conn net.Conn) error { return token.Serve(ctx, conn) })
	case "ssh":
		config := ssh.Config{Prefix: s.options.sshPrefix, Folder: s.options.certificates, Log: s.uses.logger}
		return s.each(ctx, socket, func(ctx context.Context, conn net.Conn) error {
			ctx, watched, stop := untilGone(ctx, conn)
			defer stop()
			return sshagent.ServeAgent(ssh.New(ctx, s.custodian, config), watched)
		})
	case "kms":
		server, err := kms.New(s.custodian, kms.Config{Key: s.options.kmsKey, State: filepath.Join(s.state, "kms.json")})
		if err != nil {
			return err
		}
		return s.http(ctx, socket, server)
	}
	return s.http(ctx, socket, &http.Server{Handler: vault.New(vault.Config{Custodian: s.custodian, Token: socket.token})})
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
	ctx = approvalwait.Watch(ctx, func() func() {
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
		Custodian: s.custodian, Cluster: s.cluster, Prefix: s.options.prefix, Certificates: s.options.certificates,
		Report: s.reportPKCS11,
	})
}

// reportPKCS11 counts calls that failed before a node was asked. All others are counted as uses
// of the custodian.
func (s *served) reportPKCS11(function, subject string, err error) {
	if err == nil || errors.As(err, new(*api.Error)) || errors.As(err, new(*client.UnreachableError)) {
		return
	}
	s.uses.add(agent.Use{Program: agent.Program{Protocol: "pkcs11"}, Operation: function, Key: subject, Err: err})
}

// agentOnPipes serves the program that started this process, over stdin and stdout.
func agentOnPipes(ctx context.Context, a *cli.App, o agentOptions) error {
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
	return token.Serve(agent.WithProgram(ctx, programOf("pkcs11", os.Getppid(), os.Getuid())), pipes{os.Stdin, os.Stdout})
}

// pipes combines two files into one connection.
type pipes struct{ in, out *os.File }

func (p pipes) Read(b []byte) (int, error)  { return p.in.Read(b) }
func (p pipes) Write(b []byte) (int, error) { return p.out.Write(b) }
func (p pipes) Close() error                { return errors.Join(p.in.Close(), p.out.Close()) }

// each answers every connection in a goroutine of its own.
func (s *served) each(ctx context.Context, socket agentSocket, answer func(context.Context, net.Conn) error) error {
	defer context.AfterFunc(ctx, func() { socket.Close() })()
	for {
		conn, err := socket.Accept()
		if err != nil {
			return unlessEnded(ctx, err)
		}
		go func() {
			defer conn.Close()
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			err := answer(agent.WithProgram(ctx, programAt(conn, socket.name)), conn)
			if err != nil && !errors.Is(err, io.EOF) && ctx.Err() == nil {
				s.uses.logger.Warn("a program's connection failed", "protocol", socket.name, "error", err)
			}
		}()
	}
}

func unlessEnded(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// headerTime is how long a program may take to send the header of a request.
const headerTime = 10 * time.Second

func (s *served) http(ctx context.Context, socket agentSocket, server *http.Server) error {
	server.ReadHeaderTimeout = headerTime
	server.ErrorLog = slog.NewLogLogger(s.uses.logger.Handler(), slog.LevelWarn)
	server.BaseContext = func(net.Listener) context.Context { return ctx }
	server.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		return agent.WithProgram(ctx, programAt(conn, socket.name))
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	return unlessEnded(ctx, server.Serve(socket))
}

// programAt returns the program at the other end of a connection, as far as the kernel tells.
func programAt(conn net.Conn, protocol string) agent.Program {
	if local, ok := conn.(*net.UnixConn); ok {
		if peer, err := unixsocket.PeerOf(local); err == nil {
			return programOf(protocol, peer.PID, peer.UID)
		}
	}
	return agent.Program{Protocol: protocol}
}

func programOf(protocol string, pid, uid int) agent.Program {
	name, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/comm") // empty without /proc
	return agent.Program{Protocol: protocol, PID: pid, UID: uid, Name: strings.TrimSpace(string(name))}
}
