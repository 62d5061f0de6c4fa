package client

import (
	"cmp"
	"context"
	"crypto"
	"crypto/ecdsa"
	"encoding/asn1"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"sync"
	"time"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

const (
	// listTimeout is how long ssh-agent may take to list its keys, which needs no person.
	listTimeout = 10 * time.Second
	// signTimeout is how long ssh-agent may take for a signature. A node waits longer for a handshake.
	signTimeout = time.Minute
	// touchPromptDelay is the time after which a signature probably waits for a person.
	touchPromptDelay = 500 * time.Millisecond
)

// SSHAgentConfig names one key in ssh-agent. Without Public and Name, that is the only key of a supported type.
type SSHAgentConfig struct {
	// Socket is the path of the agent's socket, usually the value of SSH_AUTH_SOCK.
	Socket string
	// Public is the public half of the key.
	Public crypto.PublicKey
	// Name is the key's comment, or its fingerprint: SHA256:... as ssh-add -l prints it, or a [Fingerprint].
	// It is not used with Public.
	Name string
	// Waiting, if set, is called when a signature has taken half a second, so that the program can
	// ask its user to touch the key.
	Waiting func()
	// Dial connects to the agent instead of Socket.
	Dial func(ctx context.Context) (net.Conn, error)
}

// ErrSSHAgentRefused is in an [SSHAgentError] if the agent ended a request without a result. Its protocol gives no reason.
var ErrSSHAgentRefused = errors.New("the request was refused or failed")

// SSHAgentError means that ssh-agent gave no signature, or none in time. No further node is tried after it.
type SSHAgentError struct {
	Err error
	// Hint says what the user can do.
	Hint string
}

func (e *SSHAgentError) Error() string { return "ssh-agent: " + e.Err.Error() }
func (e *SSHAgentError) Unwrap() error { return e.Err }

// SSHAgentKey is a caller's own key, [Config].Key, whose private half is in ssh-agent. It is Ed25519 or
// ECDSA P-256, and safe for concurrent use.
//
// Each signature may need a touch or a PIN. So the agent gets one request at a time, and all clients
// with this key share one connection to each node, which costs one signature and stays open until
// [SSHAgentKey.Close]. These clients do not send a use to a second node only because the first is slow.
type SSHAgentKey struct {
	config SSHAgentConfig
	sshKey ssh.PublicKey
	public crypto.PublicKey

	ctx    context.Context // ends at Close
	cancel context.CancelFunc
	signMu sync.Mutex
	links  linkPool
}

var _ crypto.MessageSigner = (*SSHAgentKey)(nil)

// OpenSSHAgentKey finds a key in ssh-agent. It asks for no signature. The error is an *[SSHAgentError], or that of ctx.
func OpenSSHAgentKey(ctx context.Context, config SSHAgentConfig) (*SSHAgentKey, error) {
	k := &SSHAgentKey{config: config}
	var all []*agent.Key
	err := k.callAgent(ctx, listTimeout, "check that ssh-add -l answers; if not, restart the agent", func(a agent.Agent) (err error) {
		all, err = a.List()
		return err
	})
	if err != nil {
		return nil, err
	}
	if k.sshKey, err = chooseKey(all, config); err != nil {
		return nil, err
	}
	k.public = k.sshKey.(ssh.CryptoPublicKey).CryptoPublicKey()
	k.ctx, k.cancel = context.WithCancel(context.Background())
	k.links = linkPool{key: k, handshakeLock: make(chan struct{}, 1), open: map[string]*link{}}
	return k, nil
}

// callAgent does one request, on a connection of its own: so the key outlasts a restart of the agent.
func (k *SSHAgentKey) callAgent(ctx context.Context, timeout time.Duration, hint string, request func(agent.Agent) error) error {
	callCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := k.connect(callCtx)
	if err != nil {
		return cmp.Or[error](ctx.Err(), &SSHAgentError{err, "start ssh-agent or gpg-agent, and set SSH_AUTH_SOCK to its socket"})
	}
	defer conn.Close()
	defer context.AfterFunc(callCtx, func() { conn.Close() })()
	switch err := request(agent.NewClient(conn)); {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case callCtx.Err() != nil:
		return &SSHAgentError{fmt.Errorf("no answer in %s", words.Duration(timeout)), hint}
	default:
		return &SSHAgentError{fmt.Errorf("%w (%.200v)", ErrSSHAgentRefused, err), hint}
	}
}

func (k *SSHAgentKey) connect(ctx context.Context) (net.Conn, error) {
	switch {
	case k.config.Dial != nil:
		return k.config.Dial(ctx)
	case k.config.Socket == "":
		return nil, errors.New("there is none: SSH_AUTH_SOCK is not set")
	}
	conn, err := (&net.Dialer{}).DialContext(ctx, "unix", k.config.Socket)
	if err != nil {
		return nil, fmt.Errorf("it does not run: %v", err) // not %w: callers take fs.ErrNotExist for a missing key file
	}
	return conn, nil
}

// Public returns an ed25519.PublicKey or an *ecdsa.PublicKey.
func (k *SSHAgentKey) Public() crypto.PublicKey { return k.public }

// Sign is SignMessage for an Ed25519 key. It fails for a P-256 key, because ssh-agent signs no digests.
func (k *SSHAgentKey) Sign(_ io.Reader, message []byte, options crypto.SignerOpts) ([]byte, error) {
	if _, isECDSA := k.public.(*ecdsa.PublicKey); isECDSA {
		return nil, errors.New("client: ssh-agent signs messages, not digests: use crypto.SignMessage")
	}
	return k.SignMessage(nil, message, options)
}

// SignMessage implements crypto.MessageSigner. The hash is SHA-256 for P-256, whose signature is in ASN.1
// DER, and none for Ed25519. It waits for the agent for a minute at most, and verifies its answer.
func (k *SSHAgentKey) SignMessage(_ io.Reader, message []byte, options crypto.SignerOpts) ([]byte, error) {
	hash := crypto.Hash(0)
	if _, isECDSA := k.public.(*ecdsa.PublicKey); isECDSA {
		hash = crypto.SHA256
	}
	if options.HashFunc() != hash {
		return nil, fmt.Errorf("client: ssh-agent cannot sign with %v and a key of type %s", options.HashFunc(), k.sshKey.Type())
	}
	k.signMu.Lock()
	defer k.signMu.Unlock()
	if k.config.Waiting != nil {
		defer time.AfterFunc(touchPromptDelay, k.config.Waiting).Stop()
	}
	var signature *ssh.Signature
	const hint = "touch the key or confirm when asked; ssh-add -l shows whether the agent still has it, and ssh-add -X unlocks the agent"
	err := k.callAgent(k.ctx, signTimeout, hint, func(a agent.Agent) (err error) {
		signature, err = a.Sign(k.sshKey, message)
		return err
	})
	if err != nil {
		return nil, err
	}
	if k.sshKey.Verify(message, signature) != nil {
		return nil, &SSHAgentError{errors.New("its signature does not verify"), "check that the right card is plugged in, and add the key again"}
	}
	if hash == 0 {
		return signature.Blob, nil
	}
	var pair struct{ R, S *big.Int } // RFC 5656, 3.1.2
	if err := ssh.Unmarshal(signature.Blob, &pair); err != nil {
		return nil, err
	}
	return asn1.Marshal(pair)
}

// Close ends the connections to nodes, and the wait for a signature. The key cannot be used afterwards.
func (k *SSHAgentKey) Close() { k.cancel() }
