package client_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func discard(r io.Reader) error {
	_, err := io.Copy(io.Discard, r)
	return err
}

// withNodes returns a client of the addresses a:1, b:1 and c:1. nodes responds to its requests and its probes.
func withNodes(t *testing.T, nodes elsewhere) *client.Client {
	c := dial(t, client.Config{Addresses: []string{"a:1", "b:1", "c:1"}, Members: []string{strings.Repeat("0", 64)}})
	c.SetTransport(nodes)
	c.SetProbeTransport(nodes)
	t.Cleanup(func() { time.Sleep(time.Minute) }) // the last probe ends
	return c
}

func isProbe(r *http.Request) bool { return strings.HasSuffix(r.URL.Path, "/alive") }

func TestAHungNodeIsAvoidedAfterACancelledCall(t *testing.T) {
	for _, timeout := range []time.Duration{300 * time.Millisecond, time.Second, 3 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			c := withNodes(t, func(r *http.Request) (*http.Response, error) {
				if r.URL.Host == "a:1" {
					return after(time.Hour, r)
				}
				return after(0, r)
			})
			change := func() error {
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				_, err := c.Do(ctx, api.KeyRotate, api.KeyRequest{Key: "k"}, nil)
				return err
			}
			if err := change(); !errors.Is(err, context.DeadlineExceeded) {
				t.Fatalf("with a timeout of %v: %v", timeout, err)
			}
			virtualtime.WantWithin(t, fmt.Sprint("the call after a timeout of ", timeout), 0, change)

			// The fetcher rotates through the addresses in this way.
			visited := func() (addresses []string) {
				for range 3 {
					c.Prefer(c.Addresses()[1])
					addresses = append(addresses, c.Addresses()[0])
				}
				return addresses
			}
			if got := visited(); slices.Contains(got, "a:1") {
				t.Errorf("a rotation visits %v", got)
			}
			virtualtime.Sleep(time.Minute)
			if got := visited(); !slices.Contains(got, "a:1") {
				t.Errorf("after a minute, a rotation visits only %v", got)
			}
		})
	}
}

func TestASlowCreationIsNotAHungNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := withNodes(t, func(r *http.Request) (*http.Response, error) {
			if r.URL.Host != "a:1" {
				t.Errorf("%s received a request", r.URL.Host)
			}
			if isProbe(r) {
				return after(0, r)
			}
			return after(100*time.Second, r)
		})
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		if _, err := c.Do(ctx, api.KeyRotate, api.KeyRequest{Key: "k"}, nil); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a cancelled rotation: %v", err)
		}
		if _, err := c.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "k"}, nil); err != nil {
			t.Error(err)
		}
	})
}

// stalledBody is a response body that blocks until its request is cancelled.
type stalledBody struct{ ctx context.Context }

func (b stalledBody) Read([]byte) (int, error) {
	<-b.ctx.Done()
	return 0, b.ctx.Err()
}

// The node hangs in the middle of its response, just after it has responded to a probe.
func TestAStalledDownloadFailsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var hungAt time.Time
		c := withNodes(t, func(r *http.Request) (*http.Response, error) {
			switch {
			case r.URL.Host != "a:1":
				return after(time.Second, r)
			case !isProbe(r):
				return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(stalledBody{r.Context()})}, nil
			case hungAt.IsZero():
				hungAt = time.Now()
				return after(0, r)
			}
			return after(time.Hour, r)
		})
		err := c.ClusterBackup(t.Context(), discard)
		if took := time.Since(hungAt); err != nil || took > 10*time.Second {
			t.Errorf("the download ended %v after the node hung: %v", took, err)
		}
	})
}

// If the route to a node is dropped, its connection times out after five seconds, and so does a new one.
func TestAChangeLeavesANodeWithoutARoute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := withNodes(t, func(r *http.Request) (*http.Response, error) {
			if r.URL.Host != "a:1" {
				return after(time.Millisecond, r)
			}
			if _, err := after(5*time.Second, r); err != nil {
				return nil, err
			}
			return nil, syscall.ETIMEDOUT
		})
		virtualtime.WantWithin(t, "the change", 10*time.Second, func() error {
			_, err := c.Do(t.Context(), api.KeyRotate, api.KeyRequest{Key: "k"}, nil)
			return err
		})
	})
}
