package transport_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/transport"
)

// atOnce does something many times at the same moment, and returns how often it failed and
// the first error.
func atOnce(times int, do func() error) (failed int32, first error) {
	var count atomic.Int32
	var once sync.Once
	var all sync.WaitGroup
	for range times {
		all.Go(func() {
			if err := do(); err != nil {
				count.Add(1)
				once.Do(func() { first = err })
			}
		})
	}
	all.Wait()
	return count.Load(), first
}

// asksOnce asks node 0's API for something over a connection of its own, as HTTP/1.1 clients
// do for each request that finds no idle one.
func (r *rig) asksOnce(host string, identity *transport.Identity) error {
	conn, err := r.dialTLS(host, r.addrs[0], "http/1.1", identity)
	if err != nil {
		return err
	}
	defer conn.Close()
	fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
	answer, err := io.ReadAll(conn)
	if err == nil && len(answer) == 0 {
		err = io.ErrUnexpectedEOF
	}
	return err
}

// Many clients behind one address, even with one key, are not treated as an attack.
func TestManyHonestConnectionsAtOnce(t *testing.T) {
	testtier.Long(t)
	for _, at := range []struct{ way, took time.Duration }{{0, 0}, {100 * time.Millisecond, 0}, {time.Millisecond, 2 * time.Second}} {
		synctest.Test(t, func(t *testing.T) {
			r := newRig(t, "10.0.0.1")
			r.network.Delay("10.9.9.9", "10.0.0.1", at.way)
			server := &http.Server{ConnState: r.nodes[0].ConnState, Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) { time.Sleep(at.took) })}
			go server.Serve(r.nodes[0].APIListener())
			identity := newIdentity(t)
			r.members.clients[identity.Fingerprint()] = true
			if failed, err := atOnce(600, func() error { return r.asksOnce("10.9.9.9", identity) }); failed > 0 {
				t.Errorf("way %v, answers in %v: %d of 600 failed: %v", at.way, at.took, failed, err)
			}
			if failed, err := atOnce(100, func() error { return r.asksOnce("10.9.9.9", nil) }); failed > 0 && at.took == 0 {
				t.Errorf("way %v: %d of 100 without a key failed: %v", at.way, failed, err)
			}
			virtualtime.Sleep(time.Minute)
		})
	}
}

// The idle connections of a client make room for new ones.
func TestIdleConnectionsOfAClientMakeRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, "10.0.0.1")
		server := &http.Server{ConnState: r.nodes[0].ConnState, Handler: whoami}
		go server.Serve(r.nodes[0].APIListener())
		identity := newIdentity(t)
		r.members.clients[identity.Fingerprint()] = true
		for i := range 600 {
			conn, err := r.dialTLS(fmt.Sprintf("10.9.9.%d", i%10), r.addrs[0], "http/1.1", identity)
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: x\r\n\r\n")
			if _, err := conn.Read(make([]byte, 1)); err != nil {
				t.Fatalf("connection %d: %v", i, err)
			}
		}
	})
}

// Callers that begin a handshake and stop there do not keep out other clients, neither those
// behind other addresses nor those behind their own.
func TestHandshakesThatStop(t *testing.T) {
	testtier.Long(t)
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, "10.0.0.1")
		go http.Serve(r.nodes[0].APIListener(), whoami)
		ctx, end := context.WithCancel(t.Context())
		var attack sync.WaitGroup
		attack.Go(func() {
			for ctx.Err() == nil {
				raw, err := r.network.Host("10.66.0.1").Dial(ctx, r.addrs[0])
				if err != nil {
					return
				}
				attack.Go(func() {
					defer raw.Close()
					tls.Client(deaf{raw, ctx}, &tls.Config{InsecureSkipVerify: true}).HandshakeContext(ctx)
				})
				time.Sleep(5 * time.Millisecond)
			}
		})
		for range 3 {
			virtualtime.Sleep(2 * time.Second)
			for host, most := range map[string]time.Duration{"10.66.0.1": 5 * time.Second, "10.9.9.9": 100 * time.Millisecond} {
				start := time.Now()
				if err := r.asksOnce(host, nil); err != nil || time.Since(start) > most {
					t.Errorf("%s was answered after %v: %v", host, time.Since(start), err)
				}
			}
		}
		end()
		attack.Wait()
	})
}

// deaf is a connection that receives nothing until a context ends.
type deaf struct {
	net.Conn
	ctx context.Context
}

func (d deaf) Read([]byte) (int, error) { <-d.ctx.Done(); return 0, io.EOF }

// Calls that begin together need no more than a few connections.
func TestManyCallsBetweenMembersAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, "10.0.0.1", "10.0.0.2")
		r.network.Delay("10.0.0.1", "10.0.0.2", time.Millisecond)
		r.nodes[0].Peers().Handle("slow", func(_ context.Context, _ transport.Fingerprint, body []byte) ([]byte, error) {
			time.Sleep(100 * time.Millisecond)
			return body, nil
		})
		opened := make(chan int, 1)
		time.AfterFunc(5*time.Millisecond, func() { opened <- r.network.Connections("10.0.0.1", "10.0.0.2") })
		began := time.Now()
		if failed, err := atOnce(1000, func() error {
			_, err := r.nodes[1].Peers().Call(t.Context(), r.peer(0), "slow", nil)
			return err
		}); failed > 0 {
			t.Errorf("%d of 1000 failed: %v", failed, err)
		}
		if n := <-opened; n > 20 {
			t.Errorf("they have %d connections", n)
		}
		if took := time.Since(began); took > time.Second {
			t.Errorf("they took %v", took)
		}
	})
}

// However often a peer's connections end, it is dialled again.
func TestAPeerIsDialledAgainAndAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, "10.0.0.1", "10.0.0.2")
		r.nodes[0].Peers().Handle("echo", echo)
		call := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			_, err := r.nodes[1].Peers().Call(ctx, r.peer(0), "echo", nil)
			return err
		}
		for i, end := range []func(){
			func() { r.network.Drop("10.0.0.1", "10.0.0.2") },
			func() { r.nodes[0].Disconnect(r.nodes[1].Fingerprint()) },
			func() { r.nodes[1].Disconnect(r.nodes[0].Fingerprint()) },
			func() { r.network.Partition("10.0.0.1", "10.0.0.2"); time.Sleep(10 * time.Second); r.network.HealAll() },
			func() { r.network.Partition("10.0.0.1", "10.0.0.2"); atOnce(5, call); r.network.HealAll() },
			func() { time.Sleep(10 * time.Minute) },
		} {
			for range 10 {
				end()
				virtualtime.Sleep(time.Second)
				if failed, err := atOnce(10, call); failed > 0 {
					t.Fatalf("after end %d: %v", i, err)
				}
			}
		}
	})
}

// All machines of a new cluster may join at the same moment, from behind one address.
func TestManyNodesJoinAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, "10.0.0.1")
		r.network.Delay("10.0.0.9", "10.0.0.1", 50*time.Millisecond)
		r.nodes[0].HandleJoin(func(context.Context, transport.JoinRequest) ([]byte, error) {
			time.Sleep(time.Second)
			return nil, nil
		})
		if failed, err := atOnce(14, func() error {
			_, err := transport.Join(t.Context(), transport.JoinAttempt{
				Network: r.network.Host("10.0.0.9"), Identity: newIdentity(t), Seed: r.peer(0), TokenSecret: make([]byte, transport.JoinTokenSecretSize),
			})
			return err
		}); failed > 0 {
			t.Errorf("%d of 14 failed: %v", failed, err)
		}
	})
}
