package trust

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"net"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// smallCard is an ssh-agent that signs 255 bytes at most.
type smallCard struct{ agent.Agent }

func (c smallCard) Sign(key ssh.PublicKey, data []byte) (*ssh.Signature, error) {
	if len(data) > 255 {
		return nil, errors.New("too long")
	}
	return c.Agent.Sign(key, data)
}

func TestACardSignsStatementsOfEveryLength(t *testing.T) {
	public, private, _ := ed25519.GenerateKey(nil)
	spki, _ := x509.MarshalPKIXPublicKey(public)
	card := smallCard{agent.NewKeyring()}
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
		signature, err = SignStatement(t.Context(), key, fsm.DomainRecover, statement, t.Logf)
		if err := errors.Join(err, fsm.VerifyMessage(spki, fsm.DomainRecover, statement, signature)); err != nil {
			t.Errorf("a plan of %d bytes: %v", length, err)
		}
	}
	_, err = SignCeremony(t.Context(), key, fsm.DomainApproval, api.Ceremony{Open: make([]byte, 5000)})
	if err == nil || !strings.Contains(err.Error(), "5000 bytes") {
		t.Errorf("in a cluster that takes no prehashed signatures: %v", err)
	}
}
