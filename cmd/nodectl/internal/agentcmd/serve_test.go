package agentcmd

import (
	"context"
	"errors"
	"io"
	"iter"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"

	sshagent "golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

func TestOnlyAWaitForApprovalsEndsWithItsProgram(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		program, conn := net.Pipe()
		ctx, _, stop := watchDisconnect(t.Context(), conn)
		defer stop()
		approvalwait.Begin(ctx)()
		program.Close()
		if synctest.Wait(); ctx.Err() != nil {
			t.Error("a call that does not wait has ended")
		}
		defer approvalwait.Begin(ctx)()
		if synctest.Wait(); ctx.Err() == nil {
			t.Error("the wait goes on")
		}
	})
}

// listing is a custodian without keys that calls a function before it says so.
type listing struct {
	custodian.Custodian
	before func()
}

func (l listing) Keys(ctx context.Context, _ string) iter.Seq2[api.Key, error] {
	l.before()
	return func(yield func(api.Key, error) bool) {
		if ctx.Err() != nil {
			yield(api.Key{}, ctx.Err())
		}
	}
}

func TestAnSSHRequestUnderWayIsAnsweredAtAStop(t *testing.T) {
	t.Chdir(t.TempDir())
	listener, err := net.Listen("unix", "ssh")
	if err != nil {
		t.Fatal(err)
	}
	conn, err := net.Dial("unix", "ssh")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	listed := make(chan error)
	go func() {
		_, err := sshagent.NewClient(conn).List()
		listed <- err
	}()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	s := &agentServer{custodian: listing{before: stop}, requests: newRequestLog(io.Discard, slog.LevelInfo)}
	if err := errors.Join(s.serveSSH(ctx, agentSocket{Listener: listener}), <-listed); err != nil {
		t.Error(err)
	}
}

func TestAPanicEndsOnlyItsConnection(t *testing.T) {
	var log strings.Builder
	ctx, stop := context.WithCancel(t.Context())
	s := &agentServer{requests: newRequestLog(&log, slog.LevelInfo)}
	t.Chdir(t.TempDir())
	listener, err := net.Listen("unix", "socket")
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		defer stop()
		for range 2 {
			if conn, err := net.Dial("unix", "socket"); err == nil {
				io.Copy(io.Discard, conn)
				conn.Close()
			}
		}
	}()
	err = s.acceptLoop(ctx, agentSocket{Listener: listener}, func(context.Context, net.Conn) error { panic("a bug") })
	if err != nil || strings.Count(log.String(), `panic="a bug"`) != 2 {
		t.Errorf("%v\n%s", err, &log)
	}
}
