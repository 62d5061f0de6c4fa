package trust

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"net"
	"testing"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// smallCard is an ssh-agent that signs limit bytes at most. It counts its refusals.
type smallCard struct {
	agent.Agent
	limit, refusals int
}

func (c *smallCard) Sign(key ssh.PublicKey, data []byte) (*ssh.Signature, error) {
	if len(data) > c.limit {
		c.refusals++
		return nil, errors.New("too long")
	}
	return c.Agent.Sign(key, data)
}

func TestACardSignsStatementsOfEveryLength(t *testing.T) {
	public, private, _ := ed25519.GenerateKey(nil)
	spki, _ := x509.MarshalPKIXPublicKey(public)
	card := &smallCard{Agent: agent.NewKeyring(), limit: 255}
	card.Add(agent.AddedKey{PrivateKey: private})
	key, err := client.OpenSSHAgentKey(t.Context(),
		client.SSHAgentConfig{Dial: func(context.Context) (net.Conn, error) {
			ours, theirs := net.Pipe()
			go agent.ServeAgent(card, theirs)
			return ours, nil
		}})
	if err != nil {
		t.Fatal(err)
	}
	defer key.Close()
	for _, length := range []int{maxCardStatement, maxCardStatement + 1, 5000} {
		statement := make([]byte, length)
		signature, err := SignCeremony(t.Context(), key, fsm.DomainApproval,
			api.Ceremony{Open: statement, TakesPrehashed: true})
		if err := errors.Join(err, fsm.VerifyMessage(spki, fsm.DomainApproval, statement, signature)); err != nil {
			t.Errorf("a ceremony of %d bytes: %v", length, err)
		}
		signature, err = SignStatement(t.Context(), key, fsm.DomainRecover, statement)
		if err := errors.Join(err, fsm.VerifyMessage(spki, fsm.DomainRecover, statement, signature)); err != nil {
			t.Errorf("a plan of %d bytes: %v", length, err)
		}
	}
	if card.refusals > 0 {
		t.Errorf("the card received %d statements that were too long", card.refusals)
	}

	// The removal of a dead member must be approvable at every command version.
	card.limit = 1000
	request := make([]byte, maxCardStatement+1)
	signature, err := SignCeremony(t.Context(), key, fsm.DomainApproval, api.Ceremony{Open: request})
	if err != nil || len(signature) != ed25519.SignatureSize {
		t.Errorf("in a cluster that accepts no prehashed signatures: %x, %v", signature, err)
	}
}
