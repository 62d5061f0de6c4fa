package accept

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
)

// failing returns its errors in turn. For nil it returns a connection.
type failing struct {
	net.Listener
	errs []error
}

func (l *failing) Accept() (net.Conn, error) {
	err := l.errs[0]
	if l.errs = l.errs[1:]; err != nil {
		return nil, &net.OpError{Op: "accept", Err: os.NewSyscallError("accept4", err)}
	}
	return &net.UnixConn{}, nil
}

func TestAcceptFailsOnlyForGood(t *testing.T) {
	for _, last := range []error{nil, net.ErrClosed, syscall.EINVAL} {
		synctest.Test(t, func(t *testing.T) {
			var log strings.Builder
			passing := slices.Repeat([]error{syscall.EMFILE, syscall.ENFILE, syscall.ENOBUFS, syscall.ENOMEM, syscall.EPROTO}, 60) // 15 seconds
			conn, err := WithRetry(&failing{errs: append(passing, last)}, slog.New(slog.NewTextHandler(&log, nil))).Accept()
			if !errors.Is(err, last) || (conn == nil) != (last != nil) {
				t.Errorf("got %v, %v, want the error %v", conn, err, last)
			}
			if lines := strings.Count(log.String(), "too many open files"); lines != 2 {
				t.Errorf("%d warnings, want 2:\n%s", lines, &log)
			}
		})
	}
}
