package node_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/transport"
)

// late is a node whose seal secret is entered by a person. Its device is sealed under
// the same secret.
type late struct {
	memory node.Memory
	config node.Config
	seal   *hsm.Secret
	opened int
	fail   error // the error of the device
	closed int
}

type countedClose struct {
	hsm.Device
	closed *int
}

func (c countedClose) Close() error { *c.closed++; return nil }

func newLate(t *testing.T) *late {
	l := &late{seal: secret.Random(secret.KeySize)}
	device := soft.NewMemory(soft.Options{})
	l.config = node.Config{
		Memory: &l.memory, Name: "late", Listen: "127.0.0.1:7400", Network: transport.NewMemory().Host("127.0.0.1"),
		Socket: filepath.Join(t.TempDir(), "s"),
		Seal:   func(context.Context) (*secret.Bytes, error) { return nil, errors.New("somebody has to enter it") },
		OpenDevice: func(_ context.Context, seal *hsm.Secret) (hsm.Token, error) {
			l.opened++
			if !seal.Equal(l.seal) {
				t.Error("the device was opened with another secret than the node's")
			}
			return hsm.Token{Device: countedClose{device, &l.closed}}, l.fail
		},
	}
	return l
}

func (l *late) open(t *testing.T) *node.Node {
	t.Helper()
	n, err := node.Open(t.Context(), l.config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { n.Close(context.Background()) })
	return n
}

// A node without its seal secret starts, reports what it lacks, and does not use its
// device until it has the right secret.
func TestStartsSealed(t *testing.T) {
	t.Parallel()
	l := newLate(t)
	n := l.open(t)
	if err := n.Sealed(); !errors.Is(err, node.ErrSealed) || !strings.Contains(err.Error(), "enter it") {
		t.Fatalf("sealed: %v", err)
	}
	if l.opened > 0 {
		t.Error("the device was opened without the secret")
	}
	if err := n.Unseal(t.Context(), l.seal); err != nil || n.Sealed() != nil || n.ID() == [16]byte{} {
		t.Fatalf("unseal: %v", err)
	}
	if status, err := n.Device(t.Context()); err != nil || status.Info.Kind != "soft" {
		t.Errorf("its device: %+v, %v", status.Info, err)
	}
	id := n.ID()
	if err := n.Close(t.Context()); err != nil || l.closed != 1 {
		t.Errorf("close: %v, the device %d times", err, l.closed)
	}

	// After another start it is sealed again. Another secret is refused before it
	// reaches the device.
	n, l.opened = l.open(t), 0
	err := n.Unseal(t.Context(), secret.Random(secret.KeySize))
	if !errors.Is(err, node.ErrSealed) || !strings.Contains(n.Sealed().Error(), "the seal secret is wrong") || l.opened > 0 {
		t.Errorf("another secret: %v, the device was opened %d times", err, l.opened)
	}
	if err := n.Unseal(t.Context(), l.seal); err != nil || n.ID() != id {
		t.Errorf("the right secret afterwards: %v", err)
	}
}

// If the device cannot be opened yet, the node stays sealed and reports that reason. A
// broken device ends a start, but not an Unseal.
func TestSealedByItsDevice(t *testing.T) {
	t.Parallel()
	l := newLate(t)
	l.fail = hsm.ErrNoSecret
	n := l.open(t)
	for _, l.fail = range []error{hsm.ErrNoSecret, hsm.ErrStorage} {
		err := n.Unseal(t.Context(), l.seal)
		if !errors.Is(err, node.ErrSealed) || !errors.Is(n.Sealed(), l.fail) {
			t.Errorf("%v: %v, sealed: %v", l.fail, err, n.Sealed())
		}
		if len(clustertest.FileNames(&l.memory, "")) > 0 {
			t.Errorf("%v: an identity was written under a secret that fits no device", l.fail)
		}
	}
	l.fail = nil
	if err := n.Unseal(t.Context(), l.seal); err != nil || n.Sealed() != nil {
		t.Fatalf("once it opens: %v", err)
	}
	n.Close(t.Context())

	l.config.Seal = secret.StaticSource(l.seal)
	l.fail = hsm.ErrNoSecret
	if n = l.open(t); !errors.Is(n.Sealed(), hsm.ErrNoSecret) {
		t.Errorf("sealed: %v", n.Sealed())
	}
	n.Close(t.Context())
	l.fail = hsm.ErrStorage
	if _, err := node.Open(t.Context(), l.config); !errors.Is(err, hsm.ErrStorage) || errors.Is(err, node.ErrSealed) {
		t.Errorf("a broken device: %v", err)
	}
	l.config.Device = hsm.Token{Device: soft.NewMemory(soft.Options{})}
	if _, err := node.Open(t.Context(), l.config); err == nil || !strings.Contains(err.Error(), "one of Device and OpenDevice") {
		t.Errorf("two devices: %v", err)
	}
}

// A node that is being opened answers requests, and shows no half-initialised data: the
// race detector checks that.
func TestAskedWhileItOpens(t *testing.T) {
	t.Parallel()
	for range 20 {
		l := newLate(t)
		l.config.Seal = secret.StaticSource(l.seal)
		open := l.config.OpenDevice
		l.config.OpenDevice = func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			if code := askStatus(l.config.Socket); code != http.StatusOK {
				t.Errorf("status of a node that waits for its device: %d", code)
			}
			return open(ctx, seal)
		}
		ctx, done := context.WithCancel(t.Context())
		var askers sync.WaitGroup
		for range 2 {
			askers.Go(func() {
				for ctx.Err() == nil {
					askStatus(l.config.Socket)
				}
			})
		}
		n := l.open(t)
		done()
		askers.Wait()
		if err := n.Close(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
}

// askStatus returns the HTTP status that a socket answers, or 0 if there is none.
func askStatus(socket string) int {
	client := http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
	}}
	answer, err := client.Get("http://socket/v1/status")
	if err != nil {
		return 0
	}
	defer answer.Body.Close()
	io.Copy(io.Discard, answer.Body)
	return answer.StatusCode
}
