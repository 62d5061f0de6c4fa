package operator_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// slowAgent is an ssh-agent in memory. Each signature takes longer than a member may take to answer a post.
type slowAgent struct {
	agent.Agent
	signatures atomic.Int32
}

func (a *slowAgent) Sign(key ssh.PublicKey, data []byte) (*ssh.Signature, error) {
	a.signatures.Add(1)
	time.Sleep(4 * time.Second)
	return a.Agent.Sign(key, data)
}

func (a *slowAgent) dial(context.Context) (net.Conn, error) {
	ours, theirs := net.Pipe()
	go agent.ServeAgent(a, theirs)
	return ours, nil
}

func TestSetupWithKeysInSSHAgent(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{})
		s.both(func(ctx context.Context, f *founder) error {
			a := &slowAgent{Agent: agent.NewKeyring()}
			if err := a.Add(agent.AddedKey{PrivateKey: f.Key}); err != nil {
				return err
			}
			key, err := client.OpenSSHAgentKey(ctx, client.SSHAgentConfig{Dial: a.dial})
			if err != nil {
				return err
			}
			defer key.Close()
			f.signer = key
			err = s.run(ctx, f, s.setup, nil)
			const plan, ceremonies, connections = 1, 4, 3
			if n := a.signatures.Load(); n != plan+ceremonies+connections {
				t.Errorf("%s has made %d signatures", f.Name, n)
			}
			return err
		})
		s.checkResult(0, 1, 0)
	})
}
