package service

import (
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// port is a TCP port in memory. Its first Accept fails.
type port struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
	failed bool
}

func (p *port) Addr() net.Addr { return &net.TCPAddr{} }
func (p *port) Close() error   { p.once.Do(func() { close(p.closed) }); return nil }
func (p *port) Accept() (net.Conn, error) {
	if !p.failed {
		p.failed = true
		return nil, syscall.ENOBUFS
	}
	select {
	case conn := <-p.conns:
		return conn, nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

// send connects and sends a text.
func (p *port) send(text string) net.Conn {
	client, server := net.Pipe()
	p.conns <- server
	if text != "" {
		io.WriteString(client, text)
	}
	return client
}

// serving answers GET /DURATION after that time. stop returns when the server has stopped.
func serving(t *testing.T) (p *port, stop func()) {
	p = &port{conns: make(chan net.Conn), closed: make(chan struct{})}
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		takes, _ := time.ParseDuration(r.URL.Path[1:])
		select {
		case <-time.After(takes):
			io.WriteString(w, "answered")
		case <-r.Context().Done():
		}
	})}
	ctx, cancel := context.WithCancel(t.Context())
	var served sync.WaitGroup
	served.Go(func() {
		if err := ServeHTTP(ctx, server, p, slog.New(slog.DiscardHandler)); err != nil {
			t.Error(err)
		}
	})
	return p, func() { cancel(); served.Wait() }
}

func get(takes string) string { return "GET /" + takes + " HTTP/1.1\r\nHost: a\r\n\r\n" }

// answered reads until the server closes the connection.
func answered(conn net.Conn) bool {
	all, _ := io.ReadAll(conn)
	return strings.HasSuffix(string(all), "answered")
}

func TestSlowAndIdleConnectionsEnd(t *testing.T) {
	const lingerTime = 500 * time.Millisecond // net/http delays closing a connection whose request it has not read in full
	for text, want := range map[string]time.Duration{
		"GET /": headerTimeout,
		"PUT /1h HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n1": readTimeout + lingerTime,
		"PUT /1h HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n1": time.Hour + idleTimeout, // as a wait for approvals
	} {
		synctest.Test(t, func(t *testing.T) {
			p, stop := serving(t)
			defer stop()
			conn, began := p.send(text), time.Now()
			if got := answered(conn); time.Since(began) != want || got != (want > time.Hour) {
				t.Errorf("%q: closed after %v, want %v; answered: %v", text, time.Since(began), want, got)
			}
		})
	}
}

func TestRequestsUnderWayAreAnsweredAtAStop(t *testing.T) {
	for takes, want := range map[string]bool{"1s": true, "1h": false} {
		synctest.Test(t, func(t *testing.T) {
			p, stop := serving(t)
			p.send("")
			conn, began, got := p.send(get(takes)), time.Now(), make(chan bool)
			go func() { got <- answered(conn) }()
			synctest.Wait()
			stop()
			if took := time.Since(began); <-got != want || took > gracePeriod || want && took == gracePeriod {
				t.Errorf("a request of %s: stopped after %v, want an answer: %v", takes, took, want)
			}
		})
	}
}

func TestSilentConnectionsMakeRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, stop := serving(t)
		defer stop()
		busy := p.send(get("1s"))
		synctest.Wait()
		oldest, began := p.send(""), time.Now()
		for range connectionBudget() - 2 {
			p.send("")
		}
		newest := p.send(get("1s"))
		if answered(oldest); time.Since(began) > 0 {
			t.Error("the oldest silent connection was kept")
		}
		if !answered(busy) || !answered(newest) {
			t.Error("a connection with a request was closed")
		}
	})
}
