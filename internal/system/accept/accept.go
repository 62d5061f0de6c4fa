// Package accept makes a listener retry after temporary errors, such as running out of file descriptors.
package accept

import (
	"errors"
	"log/slog"
	"net"
	"syscall"
	"time"
)

const (
	// retryDelay is the time between two attempts. Closing the listener does not interrupt the delay.
	retryDelay = 50 * time.Millisecond
	// warnInterval is the minimum time between two warnings about one listener.
	warnInterval = 10 * time.Second
)

// WithRetry returns a listener whose Accept fails only if l can never accept again. After any other
// error it logs a rate-limited warning, waits and retries. Only one goroutine may call Accept.
func WithRetry(l net.Listener, log *slog.Logger) net.Listener {
	return &retryListener{Listener: l, log: log}
}

type retryListener struct {
	net.Listener
	log         *slog.Logger
	lastWarning time.Time
}

func (l *retryListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err == nil || isPermanent(err) {
			return conn, err
		}
		if time.Since(l.lastWarning) >= warnInterval {
			l.lastWarning = time.Now()
			l.log.Warn("accept failed, will retry; new connections are delayed", "error", err)
		}
		time.Sleep(retryDelay)
	}
}

// isPermanent reports whether err means that the listener is closed or is not a listening socket.
func isPermanent(err error) bool {
	return errors.Is(err, net.ErrClosed) || errors.Is(err, syscall.EINVAL) ||
		errors.Is(err, syscall.EBADF) || errors.Is(err, syscall.ENOTSOCK)
}
