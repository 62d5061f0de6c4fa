package transport_test

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/transport"
)

// handleProtocol registers the method "protocol", which returns "quick" or "http2" and then the request's body. It
// tells the two apart by the handler's deadline. A request whose body is "slow" times out in a quick call.
func handleProtocol(server *transport.Server) {
	server.Peers().Handle("protocol", func(ctx context.Context, _ transport.Fingerprint, body []byte) ([]byte, error) {
		if deadline, _ := ctx.Deadline(); time.Until(deadline) > time.Minute {
			return append([]byte("http2 "), body...), nil
		}
		if string(body) == "slow" {
			<-ctx.Done()
		}
		return append([]byte("quick "), body...), nil
	})
}

// wantQuickCall calls the method "protocol" of the second node from the first, and waits for any dial that results.
func wantQuickCall(r *rig, body, wantProtocol string) {
	r.t.Helper()
	response, err := r.nodes[0].Peers().CallQuick(r.t.Context(), r.peer(1), "protocol", []byte(body))
	if want := wantProtocol + " " + body; err != nil || string(response) != want {
		r.t.Fatalf("response %.40q, %v; want %.40q", response, err, want)
	}
	synctest.Wait()
}

// newQuickRig returns two nodes, of which the first has an open connection for quick calls to the second.
func newQuickRig(t *testing.T) *rig {
	t.Helper()
	r := newRig(t, "10.0.0.1", "10.0.0.2")
	handleProtocol(r.nodes[1])
	wantQuickCall(r, "first", "http2")
	wantQuickCall(r, "second", "quick")
	return r
}

func TestQuickCallCarriesCallerBodyAndErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newQuickRig(t)
		peers, caller := r.nodes[0].Peers(), r.nodes[0].Fingerprint()
		r.nodes[1].Peers().Handle("echo", echo)
		response, err := peers.CallQuick(t.Context(), r.peer(1), "echo", []byte("a\x00b"))
		if err != nil || !bytes.Equal(response, append(caller[:], "a\x00b"...)) {
			t.Errorf("response %q, %v", response, err)
		}

		var calls atomic.Int64
		r.nodes[1].Peers().Handle("fail", func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
			calls.Add(1)
			return nil, codedError{}
		})
		for method, code := range map[string]string{"fail": "ceremony-expired", "other": transport.CodeUnknownMethod} {
			_, err := peers.CallQuick(t.Context(), r.peer(1), method, nil)
			if remoteErr, ok := errors.AsType[*transport.RemoteError](err); !ok || remoteErr.Code != code {
				t.Errorf("%s: %v, want the code %s", method, err, code)
			}
		}
		if calls.Load() != 1 {
			t.Errorf("the failing handler ran %d times", calls.Load())
		}
		if _, err := peers.CallQuick(t.Context(), r.peer(1), "echo\x00", nil); err == nil {
			t.Error("an invalid method name was accepted")
		}
		wantQuickCall(r, "after errors", "quick")
	})
}

func TestQuickCallFallsBackAndReconnects(t *testing.T) {
	for name, fail := range map[string]func(*rig){
		"connection reset": func(r *rig) {
			r.network.Drop(r.hosts[0], r.hosts[1])
			synctest.Wait()
		},
		"no response":       func(r *rig) { wantQuickCall(r, "slow", "http2") },
		"request too large": func(r *rig) { wantQuickCall(r, strings.Repeat("x", 5000), "http2") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newQuickRig(t)
				fail(r)
				wantQuickCall(r, "before the redial", "http2")
				wantQuickCall(r, "still before the redial", "http2")
				virtualtime.Sleep(6 * time.Second)
				wantQuickCall(r, "starts the redial", "http2")
				wantQuickCall(r, "after the redial", "quick")
			})
		})
	}
}

// A read index from an earlier request would make a read stale.
func TestQuickCallNeverReturnsTheResponseToACancelledCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newQuickRig(t)
		r.network.Delay(r.hosts[0], r.hosts[1], 10*time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Millisecond)
		defer cancel()
		_, err := r.nodes[0].Peers().CallQuick(ctx, r.peer(1), "protocol", []byte("cancelled"))
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the cancelled call: %v", err)
		}
		wantQuickCall(r, "next", "http2")
	})
}

func TestQuickCallDoesNotWaitForAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newQuickRig(t)
		slowErr := make(chan error)
		go func() {
			_, err := r.nodes[0].Peers().CallQuick(t.Context(), r.peer(1), "protocol", []byte("slow"))
			slowErr <- err
		}()
		synctest.Wait()
		wantQuickCall(r, "concurrent", "http2")
		if err := <-slowErr; err != nil {
			t.Error(err)
		}
	})
}

func TestQuickCallChecksMembershipOnAnOpenConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newQuickRig(t)
		r.members.remove(r.nodes[0].Fingerprint()) // without Disconnect, so the connection stays open
		_, err := r.nodes[0].Peers().CallQuick(t.Context(), r.peer(1), "protocol", nil)
		if remoteErr, ok := errors.AsType[*transport.RemoteError](err); !ok || remoteErr.Code != transport.CodeNotMember {
			t.Errorf("a call from a removed member: %v", err)
		}

		r.members.add(r.nodes[0].Fingerprint(), r.addrs[0])
		r.members.remove(r.nodes[1].Fingerprint())
		_, err = r.nodes[0].Peers().CallQuick(t.Context(), r.peer(1), "protocol", nil)
		if !errors.Is(err, transport.ErrNotMember) {
			t.Errorf("a call to a removed member: %v", err)
		}
	})
}

func TestQuickCallSurvivesAHandlerThatPanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newQuickRig(t)
		r.nodes[1].Peers().Handle("panic", func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
			panic("a bug in the handler")
		})
		if _, err := r.nodes[0].Peers().CallQuick(t.Context(), r.peer(1), "panic", nil); err == nil {
			t.Error("the call succeeded")
		}
		wantQuickCall(r, "next", "http2")
	})
}
