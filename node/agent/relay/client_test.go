package relay

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// took returns how long a call takes on the test's own clock.
func took(call func() error) (time.Duration, error) {
	began := time.Now()
	err := call()
	return time.Since(began), err
}

// restartAt stops the agent at a time, and starts one whose calls succeed a second later.
func (r *rig) restartAt(after time.Duration) {
	time.AfterFunc(after, r.stop)
	time.AfterFunc(after+time.Second, func() { r.cluster.set(nil); r.start() })
}

// A call may last for hours, as a wait for approvals does. A stopping agent does not answer it.
func TestACallOutlastsItsAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.cluster.set(untilEnd)
		r.restartAt(time.Hour)
		if d, err := took(r.sign); err != nil || d > time.Hour+time.Second+redialDelay || r.cluster.count() != 1 || r.log.Len() != 0 {
			t.Errorf("%v after %v and %d calls; log: %s", err, d, r.cluster.count(), &r.log)
		}
	})
}

func TestAKeyIsNeverMadeTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		create := func() error {
			_, err := r.CreateKey(t.Context(), api.KeyCreateRequest{Name: "app/n"})
			return err
		}
		r.restartAt(0) // before the request is sent, a relay waits
		synctest.Wait()
		if err := create(); err != nil || r.cluster.count() != 1 {
			t.Errorf("%v after %d calls", err, r.cluster.count())
		}
		r.cluster.set(untilEnd)
		r.restartAt(time.Second)
		err := create()
		if <-time.After(time.Minute); !hasCode(err, api.CodeTimeout) || r.cluster.count() != 0 {
			t.Errorf("%v, and the next agent has got %d calls", err, r.cluster.count())
		}
	})
}

func TestWaitsAreBounded(t *testing.T) {
	for name, c := range map[string]struct {
		accept func(net.Conn)
		said   string
	}{
		"no socket":      {nil, "connection refused"},
		"nobody accepts": {func(conn net.Conn) { io.Copy(io.Discard, conn) }, "timeout"},
		"an older agent": {func(conn net.Conn) { conn.Read(make([]byte, 1)); conn.Write([]byte{2}) }, "older release"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newRig(t)
				r.listen(c.accept)
				for _, want := range []time.Duration{DefaultReconnectTimeout, 0, 0} {
					if d, err := took(r.sign); !hasCode(err, api.CodeUnavailable) || !strings.Contains(err.Error(), c.said) || d < want ||
						d > want+minGreetingTimeout {
						t.Errorf("%v after %v: want %v", err, d, want)
					}
				}
				if strings.Count(r.log.String(), "is not responding") != 1 {
					t.Errorf("log: %s", &r.log)
				}
				<-time.After(time.Hour) // without a call, the relay has not seen that the agent was back
				r.listen(nil)
				time.AfterFunc(time.Second, r.start)
				if err := r.sign(); err != nil || !strings.Contains(r.log.String(), "responding again") {
					t.Errorf("%v; log: %s", err, &r.log)
				}
			})
		})
	}
}

func TestAFrozenAgentEndsACall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.listen(func(conn net.Conn) {
			r.server.handshake(conn)
			conn.Read(make([]byte, 1))
		})
		if d, err := took(r.sign); !hasCode(err, api.CodeUnavailable) || d != DefaultReconnectTimeout {
			t.Errorf("%v after %v", err, d)
		}
	})
}

func TestARequestThatEndsEachAgentIsGivenUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.cluster.set(func(context.Context) error {
			r.stop()
			if r.cluster.count() < 100 {
				r.start()
			}
			return context.Canceled
		})
		if err := r.sign(); !hasCode(err, api.CodeUnavailable) || r.cluster.count() != maxSends {
			t.Errorf("%v after %d calls", err, r.cluster.count())
		}
	})
}

func TestAUserWithoutPermissionIsToldSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.config.Dial = func(context.Context) (net.Conn, error) { return nil, syscall.EACCES }
		d, err := took(func() error { _, err := r.names(""); return err })
		if err == nil || d > outageWarningDelay+redialDelay || !strings.Contains(r.log.String(), "permission denied") {
			t.Errorf("%v after %v; log: %s", err, d, &r.log)
		}
	})
}

func TestListsDuringAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		lists := func(when string) {
			t.Helper()
			if names, err := r.names(""); names != "app/a app/b" || err != nil {
				t.Errorf("%s: %q, %v", when, names, err)
			}
		}
		r.stop()
		time.AfterFunc(5*DefaultReconnectTimeout, r.start)
		lists("the first list waits longer")

		r.cluster.set(func(ctx context.Context) error {
			if r.cluster.count() == 2 {
				return untilEnd(ctx)
			}
			return nil
		})
		r.restartAt(time.Second)
		lists("the agent ends in the middle")
		r.stop()
		lists("without an agent")
		r.start()
		for _, err := range []error{errors.New("no node answers"), &api.Error{Code: api.CodeSealed}} {
			r.cluster.set(func(context.Context) error { return err })
			lists("without a cluster")
		}

		r.cluster.set(func(context.Context) error { return &api.Error{Code: api.CodeForbidden} })
		if _, err := r.names(""); !hasCode(err, api.CodeForbidden) {
			t.Errorf("after a refusal: %v", err)
		}
		r.cluster.set(nil)
		r.CreateKey(t.Context(), api.KeyCreateRequest{Name: "app/n"})
		r.stop()
		if names, err := r.names(""); err == nil {
			t.Errorf("a list from before a new key: %q", names)
		}
	})
}

// answeredWith returns a client whose agent sends these bytes on each connection.
func answeredWith(sent []byte) *Client {
	return New(Config{Log: slog.New(slog.DiscardHandler), Dial: func(context.Context) (net.Conn, error) {
		return &recordedConn{in: bytes.NewReader(sent)}, nil
	}})
}

func TestANewerAgentIsUnderstood(t *testing.T) {
	sent := append([]byte("R"), framed(`{"version":2,"later":1}`, `{"later":1}`, `{"key":{"name":"a","later":1}}`, `{"done":true,"later":1}`)...)
	if key, err := answeredWith(sent).Key(t.Context(), "a"); err != nil || key.Name != "a" {
		t.Errorf("%v, %v", key, err)
	}
	for cut := range len(sent) {
		if _, err := answeredWith(sent[:cut]).Key(t.Context(), "a"); err == nil {
			t.Errorf("an answer of %d bytes counts as whole", cut)
		}
	}
}

// Whatever an agent sends, a call ends, and fails if there is no last message.
func FuzzClient(f *testing.F) {
	f.Add(append([]byte("R"), framed(hello, `{}`, `{"data":"AQ=="}`, `{"key":{"name":"a"}}`, done)...))
	f.Add(append([]byte("R"), framed(hello, `{"done":true,"error":{"code":"sealed"}}`)...))
	f.Fuzz(func(t *testing.T, sent []byte) {
		c := answeredWith(sent)
		c.Key(t.Context(), "a")
		for range c.Keys(t.Context(), "") {
		}
		if _, err := c.Random(t.Context(), 1); err == nil && !bytes.Contains(sent, []byte("true")) {
			t.Error("no error")
		}
	})
}
