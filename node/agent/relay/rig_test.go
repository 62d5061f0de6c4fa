package relay

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"net"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// echo is a custodian whose results describe what it was asked.
type echo struct {
	custodian.Custodian

	mu     sync.Mutex
	calls  []string
	before func(context.Context) error // may fail or delay a call
}

func (e *echo) do(ctx context.Context, format string, args ...any) ([]byte, error) {
	e.mu.Lock()
	call, before := fmt.Sprintf(format, args...), e.before
	e.calls = append(e.calls, call)
	e.mu.Unlock()
	if before != nil {
		if err := before(ctx); err != nil {
			return nil, err
		}
	}
	return []byte(call), nil
}

func (e *echo) set(before func(context.Context) error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.before, e.calls = before, nil
}

func (e *echo) count() int {
	e.mu.Lock()
	defer e.mu.Unlock()
	return len(e.calls)
}

func (e *echo) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		for _, name := range []string{"app/a", "app/b", "other/c"} {
			if strings.HasPrefix(name, prefix) {
				if _, err := e.do(ctx, "list %s", name); !yield(api.Key{Name: name}, err) {
					return
				}
			}
		}
	}
}

func (e *echo) Key(ctx context.Context, name string) (api.Key, error) {
	_, err := e.do(ctx, "key %s", name)
	return api.Key{Name: name}, err
}

func (e *echo) CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error) {
	_, err := e.do(ctx, "create %s", spec.Name)
	return api.Key{Name: spec.Name, Type: spec.Type, Labels: spec.Labels}, err
}

func (e *echo) Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	return e.do(ctx, "sign %s %x %T %v", key, digest, options, options)
}

func (e *echo) DecryptRSA(ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error) {
	return e.do(ctx, "decryptRSA %s %x %T %v", key, ciphertext, options, options)
}

func (e *echo) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	return e.do(ctx, "decrypt %s %x %x", key, ciphertext, additional)
}

func (e *echo) Derive(ctx context.Context, key string, peer []byte) ([]byte, error) {
	return e.do(ctx, "derive %s %x", key, peer)
}

func (e *echo) Random(ctx context.Context, n int) ([]byte, error) { return e.do(ctx, "random %d", n) }

// untilEnd makes a call last as long as its agent.
func untilEnd(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// rig is a client, and an agent with the prefix app/ that can be stopped and started.
type rig struct {
	*Client
	t       *testing.T
	cluster *echo
	server  *Server
	log     bytes.Buffer
	uses    chan custodian.Use
	serving sync.WaitGroup

	mu     sync.Mutex
	accept func(net.Conn) // nil: nothing listens
	end    func()
}

func newServer(backend custodian.Custodian) *Server {
	return &Server{
		Custodian: backend, Cluster: func() string { return "c1" }, Prefix: "app/", Report: func(custodian.Program, string, string) {},
		Certificates: func() [][]byte { return [][]byte{{1}, {2, 3}} },
	}
}

func newRig(t *testing.T) *rig {
	r := &rig{t: t, cluster: &echo{}, uses: make(chan custodian.Use, 1)}
	r.server = newServer(custodian.Recorded(r.cluster, func(u custodian.Use) {
		select {
		case r.uses <- u:
		default:
		}
	}))
	r.Client = New(Config{Dial: r.dial, ReconnectTimeout: DefaultReconnectTimeout, Program: "nginx", PID: 7, Log: slog.New(slog.NewTextHandler(&r.log, nil))})
	r.start()
	t.Cleanup(func() { r.stop(); r.serving.Wait() })
	return r
}

func (r *rig) dial(context.Context) (net.Conn, error) {
	r.mu.Lock()
	accept := r.accept
	r.mu.Unlock()
	if accept == nil {
		return nil, syscall.ECONNREFUSED
	}
	own, theirs := net.Pipe()
	r.serving.Go(func() { accept(theirs) })
	return own, nil
}

func (r *rig) listen(accept func(net.Conn)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.accept = accept
}

func (r *rig) start() {
	ctx, end := context.WithCancel(context.Background())
	r.listen(func(conn net.Conn) {
		defer conn.Close()
		if conn, isRelay, _ := Detect(conn); isRelay {
			r.server.Serve(ctx, conn, custodian.Program{Protocol: "pkcs11", Name: "pkcs11-relay", PID: 8, UID: 33})
		}
	})
	r.mu.Lock()
	defer r.mu.Unlock()
	r.end = end
}

// stop ends the agent's calls, and leaves their connections open until Serve has returned.
func (r *rig) stop() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.accept = nil
	r.end()
}

func (r *rig) sign() error {
	_, err := r.Sign(r.t.Context(), "app/a@1", []byte{1}, crypto.SHA256)
	return err
}

func (r *rig) names(prefix string) (string, error) {
	var names []string
	for key, err := range r.Keys(r.t.Context(), prefix) {
		if err != nil {
			return "", err
		}
		names = append(names, key.Name)
	}
	return strings.Join(names, " "), nil
}

func hasCode(err error, code api.Code) bool { return errors.Is(err, &api.Error{Code: code}) }
