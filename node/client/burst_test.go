package client_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/transport"
)

// signAll answers a sign request with an empty signature for each input.
func signAll(w http.ResponseWriter, r *http.Request) {
	var request api.SignRequest
	json.NewDecoder(r.Body).Decode(&request)
	say(api.SignResponse{Version: 1, Signatures: make([][]byte, len(request.Inputs))})(w, r)
}

// crowd starts nodes that wait for took before each answer, and a client whose key they
// accept.
func crowd(t *testing.T, nodes int, took time.Duration, listen func(i int) (transport.Network, string),
	dial func(context.Context, string) (net.Conn, error)) (c *client.Client, end func()) {
	own := newKey(t)
	known, err := transport.FingerprintOf(own.Public())
	if err != nil {
		t.Fatal(err)
	}
	signer, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	public, err := x509.MarshalPKIXPublicKey(signer.Public())
	if err != nil {
		t.Fatal(err)
	}
	answers := (&fake{}).handler(map[string]answer{
		api.HealthAlive: say(api.Health{}),
		api.KeyPublic:   say(api.PublicKey{Key: "k", Version: 1, Type: "ecdsa-p256", Public: public}),
		api.KeyDecrypt: func(w http.ResponseWriter, r *http.Request) {
			time.Sleep(took)
			say(api.DecryptResponse{Version: 1, Plaintext: []byte("x")})(w, r)
		},
		api.KeySign: func(w http.ResponseWriter, r *http.Request) {
			time.Sleep(took)
			signAll(w, r)
		},
	})
	config := client.Config{Key: own, Dial: dial}
	var ends []func()
	for i := range nodes {
		identity, err := transport.NewIdentity(newKey(t))
		if err != nil {
			t.Fatal(err)
		}
		network, address := listen(i)
		node, err := transport.Listen(transport.Config{Identity: identity, Network: network, Listen: address, Directory: registered(known)})
		if err != nil {
			t.Fatal(err)
		}
		server := &http.Server{Handler: answers, ConnState: node.ConnState}
		go server.Serve(node.APIListener())
		ends = append(ends, func() { server.Close(); node.Close() })
		config.Addresses = append(config.Addresses, node.Addr())
		config.Members = append(config.Members, node.Fingerprint().String())
	}
	if c, err = client.New(config); err != nil {
		t.Fatal(err)
	}
	return c, func() {
		c.Close()
		for _, end := range ends {
			end()
		}
	}
}

// manyAtOnce lets 400 callers use a key at the same moment, through a client that has no
// connection yet.
func manyAtOnce(t *testing.T, c *client.Client) {
	t.Helper()
	key, err := c.Key(t.Context(), "k")
	if err != nil {
		t.Fatal(err)
	}
	for name, use := range map[string]func() error{
		"decrypt": func() error { _, err := c.Decrypt(t.Context(), "k", []byte("c"), nil); return err },
		"sign":    func() error { _, err := key.Sign(nil, make([]byte, 32), crypto.SHA256); return err },
	} {
		c.Close()
		var failed atomic.Int32
		var first atomic.Value
		var all sync.WaitGroup
		for range 400 {
			all.Go(func() {
				if err := use(); err != nil {
					failed.Add(1)
					first.CompareAndSwap(nil, err.Error())
				}
			})
		}
		all.Wait()
		if failed.Load() > 0 {
			t.Errorf("%s: %d of 400 failed; the first: %.300v", name, failed.Load(), first.Load())
		}
	}
}

// Nodes do not treat a busy program as an attack, whatever the network delay and the time of
// their answers.
func TestManyUsesAtOnce(t *testing.T) {
	testtier.Long(t)
	for _, at := range []struct {
		nodes     int
		way, took time.Duration
	}{
		{1, 0, time.Millisecond}, {1, 50 * time.Millisecond, time.Millisecond}, {1, time.Millisecond, 2 * time.Second},
		{3, time.Millisecond, time.Millisecond}, {3, 0, 2 * time.Second},
	} {
		t.Run(fmt.Sprintf("%d nodes, way %v, answers in %v", at.nodes, at.way, at.took), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				network := transport.NewMemory()
				c, end := crowd(t, at.nodes, at.took, func(i int) (transport.Network, string) {
					host := fmt.Sprintf("127.0.0.%d", i+1)
					network.Delay("10.9.9.9", host, at.way)
					return network.Host(host), host + ":7400"
				}, network.Host("10.9.9.9").Dial)
				manyAtOnce(t, c)
				end()
				virtualtime.Sleep(time.Minute)
			})
		})
	}
}

func TestManyUsesAtOnceOverTCP(t *testing.T) {
	testtier.Long(t)
	for _, nodes := range []int{1, 3} {
		c, end := crowd(t, nodes, time.Millisecond, func(int) (transport.Network, string) { return nil, "127.0.0.1:0" }, nil)
		manyAtOnce(t, c)
		end()
	}
}

// A connection that ends before the answer does not fail a use of a key: the same node is
// asked again.
func TestAnEndedConnectionIsMadeAgain(t *testing.T) {
	var asked atomic.Int32
	f := start(t, map[string]answer{
		api.KeyDecrypt: func(w http.ResponseWriter, r *http.Request) {
			if asked.Add(1) < 3 {
				panic(http.ErrAbortHandler)
			}
			say(api.DecryptResponse{Version: 1, Plaintext: []byte("x")})(w, r)
		},
		api.KeyDisable: func(http.ResponseWriter, *http.Request) {
			asked.Add(1)
			panic(http.ErrAbortHandler)
		},
	})
	c := dial(t, client.Config{Addresses: []string{f.address()}, Members: []string{f.fingerprint}, Key: newKey(t)})
	if _, err := c.Decrypt(t.Context(), "k", []byte("c"), nil); err != nil {
		t.Error(err)
	}
	asked.Store(0)
	c.Close() // on a connection that was used before, net/http itself repeats the request, with the same request ID
	if _, err := c.Do(t.Context(), api.KeyDisable, api.KeyRequest{Key: "k"}, nil); err == nil || asked.Load() != 1 {
		t.Errorf("a change was sent %d times: %v", asked.Load(), err)
	}
}

func TestManyUsesAtOnceOverASocket(t *testing.T) {
	path := filepath.Join(t.TempDir(), "socket")
	listener, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	signer, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	public, err := x509.MarshalPKIXPublicKey(signer.Public())
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: (&fake{}).handler(map[string]answer{
		api.KeyPublic:  say(api.PublicKey{Key: "k", Version: 1, Type: "ecdsa-p256", Public: public}),
		api.KeyDecrypt: say(api.DecryptResponse{Version: 1, Plaintext: []byte("x")}),
		api.KeySign:    signAll,
	})}
	defer server.Close()
	go server.Serve(listener)
	manyAtOnce(t, dial(t, client.Config{Addresses: []string{"unix:" + path}}))
}
