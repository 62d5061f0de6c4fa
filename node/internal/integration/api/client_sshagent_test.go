package api_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// touched is an ssh-agent in memory whose signatures wait for a person.
type touched struct {
	agent.Agent
	t               *testing.T
	touch           time.Duration
	refuses, forges bool
	more            []*agent.Key // listed too
	asked, underWay atomic.Int32
	told            atomic.Int32 // calls of Waiting
}

func agentWith(t *testing.T, keys map[string]crypto.Signer) *touched {
	a := &touched{Agent: agent.NewKeyring(), t: t}
	for comment, key := range keys {
		if err := a.Add(agent.AddedKey{PrivateKey: key, Comment: comment}); err != nil {
			t.Fatal(err)
		}
	}
	return a
}

func (a *touched) List() ([]*agent.Key, error) {
	keys, err := a.Agent.List()
	return append(keys, a.more...), err
}

func (a *touched) Sign(key ssh.PublicKey, data []byte) (*ssh.Signature, error) {
	a.asked.Add(1)
	defer a.underWay.Add(-1)
	if a.underWay.Add(1) > 1 {
		a.t.Error("two signatures were asked for at once")
	}
	select {
	case <-time.After(a.touch):
	case <-a.t.Context().Done():
	}
	switch {
	case a.refuses:
		return nil, errors.New("not confirmed")
	case a.forges:
		data = nil
	}
	return a.Agent.Sign(key, data)
}

func (a *touched) open(name string) (*client.SSHAgentKey, error) {
	key, err := client.OpenSSHAgentKey(a.t.Context(), client.SSHAgentConfig{
		Name: name, Waiting: func() { a.told.Add(1) },
		Dial: func(context.Context) (net.Conn, error) {
			ours, theirs := net.Pipe()
			go agent.ServeAgent(a, theirs)
			return ours, nil
		},
	})
	if err == nil {
		a.t.Cleanup(key.Close)
	}
	return key, err
}

func (a *touched) key() *client.SSHAgentKey {
	key, err := a.open("")
	if err != nil {
		a.t.Fatal(err)
	}
	return key
}

func (a *touched) wasAsked(want int32, what string) {
	a.t.Helper()
	if got := a.asked.Swap(0); got != want {
		a.t.Errorf("%s: %d signatures, want %d", what, got, want)
	}
}

// clientOf returns a client of these members.
func clientOf(c *nodetest.Cluster, key crypto.Signer, members ...*nodetest.Member) *client.Client {
	config := client.Config{Key: key, Dial: c.Network.Host("127.0.1.1").Dial}
	for _, m := range members {
		config.Addresses, config.Members = append(config.Addresses, m.Addr()), append(config.Members, m.Fingerprint().String())
	}
	return newClient(c.T.(*testing.T), config)
}

func TestSignaturesOfAKeyInSSHAgent(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		a := agentWith(t, map[string]crypto.Signer{"alice": c.Operators[0].Key})
		a.touch = 20 * time.Second
		key := a.key()
		ask := func(remote *client.Client) {
			ctx, cancel := approvalwait.WithTimeout(t.Context(), 15*time.Second)
			defer cancel()
			var me api.Identity
			if _, err := remote.Do(ctx, api.WhoAmI, nil, &me); err != nil || me.Name != c.Operators[0].Name {
				t.Errorf("%+v, %v", me, err)
			}
		}
		remote := clientOf(c, key, c.Members[1], c.Members[0], c.Members[2])
		a.wasAsked(0, "the certificate")
		var all sync.WaitGroup
		for range 20 {
			all.Go(func() { ask(remote) })
			all.Go(func() { remote.Do(t.Context(), api.Random, nil, nil) })
		}
		all.Wait()
		a.wasAsked(1, "requests and uses at the same time")
		if a.told.Load() != 1 {
			t.Errorf("the user was told %d times to touch the key", a.told.Load())
		}
		if _, err := remote.Refresh(t.Context()); err != nil {
			t.Fatal(err)
		}
		ask(remote)
		remote.Close()
		<-time.After(150 * time.Second)
		ask(clientOf(c, key, c.Members...))
		a.wasAsked(0, "a refresh, and another client after a pause")
		for _, m := range c.Members {
			all.Go(func() { ask(clientOf(c, key, m)) })
		}
		all.Wait()
		a.wasAsked(2, "the other two nodes")
		c.Members[0].Restart()
		c.Leader()
		ask(clientOf(c, key, c.Members[0]))
		a.wasAsked(1, "a node after its restart")

		stranger := newClient(t, client.Config{Key: key, Dial: c.Network.Host("127.0.1.1").Dial,
			Addresses: []string{c.Members[1].Addr()}, Members: []string{c.Members[2].Fingerprint().String()}})
		if _, err := stranger.Do(t.Context(), api.WhoAmI, nil, nil); !errors.As(err, new(*client.PinError)) {
			t.Errorf("a client used the connection to a node that it has not pinned: %v", err)
		}
		a.wasAsked(0, "a node that is not pinned")
	})
}

func TestSSHAgentGivesNoSignature(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true})
		for want, change := range map[string]func(*touched){
			"refused":              func(a *touched) { a.refuses = true },
			"invalid signature":    func(a *touched) { a.forges = true },
			"no response within 1": func(a *touched) { a.touch = time.Hour },
		} {
			a := agentWith(t, map[string]crypto.Signer{"alice": c.Operators[0].Key})
			change(a)
			remote := clientOf(c, a.key(), c.Members...)
			for range 2 {
				_, err := remote.Do(t.Context(), api.KeyDisable, api.KeyRequest{Key: "k"}, nil)
				if failed, ok := err.(*client.SSHAgentError); !ok || !strings.Contains(err.Error(), want) || failed.Hint == "" {
					t.Errorf("want %q, got %v", want, err)
				}
			}
			a.wasAsked(1, want)
		}
	})
}

// The connection stays open, and a node checks the rights at each request.
func TestAClientInSSHAgentIsRemoved(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		private, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		key := agentWith(t, map[string]crypto.Signer{"ci": private}).key()
		fingerprint, _ := client.KeyFingerprint(key.Public())
		remote := clientOf(c, key, c.Members...)
		after := func(body fsm.Body) error {
			if err := c.Leader().ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), body); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			_, err := remote.Do(t.Context(), api.KeyList, nil, nil)
			return err
		}
		add := &fsm.ClientAdd{Name: "ci", Fingerprint: [32]byte(fingerprint), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.AllVerbs}
		if err := after(add); err != nil {
			t.Fatal(err)
		}
		if err := after(&fsm.ClientRemove{Fingerprint: add.Fingerprint}); !errors.As(err, new(*api.Error)) {
			t.Errorf("after its removal: %v", err)
		}
	})
}

func TestNamesOfKeysInSSHAgent(t *testing.T) {
	p256, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	old, _ := rsa.GenerateKey(rand.Reader, 1024)
	a := agentWith(t, map[string]crypto.Signer{"work": nodetest.NewOperator("work").Key, "card": p256, "old": old})
	a.more = []*agent.Key{{Format: ssh.KeyAlgoSKED25519, Comment: "stick", Blob: ssh.Marshal(struct{ Type, Key, Application string }{
		ssh.KeyAlgoSKED25519, strings.Repeat("k", 32), "ssh:"})}}
	listed, _ := ssh.NewPublicKey(p256.Public())
	fingerprint, _ := client.KeyFingerprint(p256.Public())
	for _, name := range []string{"card", ssh.FingerprintSHA256(listed), fingerprint.String()} {
		if key, err := a.open(name); err != nil || !p256.PublicKey.Equal(key.Public()) {
			t.Errorf("%s: %v", name, err)
		}
	}
	for name, want := range map[string]string{"": "2 keys match", "car": "key not found", "old": "of type ssh-rsa", "stick": "FIDO"} {
		if _, err := a.open(name); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: want %q, got %v", name, want, err)
		}
	}
	a.more = nil
	a.Lock([]byte("x"))
	if _, err := a.open("card"); err == nil || !strings.Contains(err.Error(), "locked") {
		t.Error(err)
	}
}
