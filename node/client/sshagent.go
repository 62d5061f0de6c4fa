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
	// listTimeout is how long ssh-agent may take to list its keys, which needs no user interaction.
	listTimeout = 10 * time.Second
	// signTimeout is how long ssh-agent may take to sign. It is shorter than a node's handshake timeout.
	signTimeout = time.Minute
	// touchPromptDelay is the time after which the agent is assumed to be waiting for the user.
	touchPromptDelay = 500 * time.Millisecond
)

// SSHAgentConfig selects a key in ssh-agent. If neither Public nor Name is set, the agent must have exactly one key
// of a supported type.
type SSHAgentConfig struct {
	// Socket is the path of the agent's socket, usually the value of SSH_AUTH_SOCK.
	Socket string
	// Public, if set, selects the key with this public key.
	Public crypto.PublicKey
	// Name selects the key by its comment, by its SSH fingerprint (SHA256:..., as printed by ssh-add -l), or by its
	// [Fingerprint]. It is ignored if Public is set.
	Name string
	// Waiting, if set, is called when a signature has taken half a second, so that the program can
	// prompt its user to touch the key.
	Waiting func()
	// Dial, if set, opens the connections to the agent, and Socket is ignored.
	Dial func(ctx context.Context) (net.Conn, error)
}

// ErrSSHAgentRefused is wrapped by an [SSHAgentError] if the agent refused or failed a request. The agent protocol
// does not report a reason.
var ErrSSHAgentRefused = errors.New("the request was refused or failed")

// SSHAgentError means that ssh-agent failed to provide a key or a signature, or took too long. After this error, a
// client tries no further node.
type SSHAgentError struct {
	Err error
	// Hint describes how the user can fix the problem.
	Hint string
}

func (e *SSHAgentError) Error() string { return "ssh-agent: " + e.Err.Error() }
func (e *SSHAgentError) Unwrap() error { return e.Err }

// SSHAgentKey is an Ed25519 or ECDSA P-256 key in ssh-agent, for use as [Config].Key. It is safe for concurrent use.
//
// The key signs once in each TLS handshake, and each signature may require a touch or a PIN. To minimise prompts, all
// clients with this key share one connection to each node, which stays open until [SSHAgentKey.Close]. For the same
// reason, they do not send a key operation to a second node merely because the first is slow.
type SSHAgentKey struct {
	config SSHAgentConfig
	sshKey ssh.PublicKey
	public crypto.PublicKey

	ctx    context.Context // cancelled by Close
	cancel context.CancelFunc
	signMu sync.Mutex // ensures that the agent receives one signature request at a time
	links  linkPool   // the shared connections to the nodes
}

var _ crypto.MessageSigner = (*SSHAgentKey)(nil)

// OpenSSHAgentKey finds a key in ssh-agent, without requesting a signature. Any error is either an *[SSHAgentError]
// or the error of ctx.
func OpenSSHAgentKey(ctx context.Context, config SSHAgentConfig) (*SSHAgentKey, error) {
	k := &SSHAgentKey{config: config}
	var all []*agent.Key
	err := k.callAgent(ctx, listTimeout, "run ssh-add -l, and restart the agent if it does not respond",
		func(a agent.Agent) (err error) {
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

// callAgent runs one request on a new connection, so that the key remains usable after a restart of the agent. If the
// request fails or times out, the error carries hint.
func (k *SSHAgentKey) callAgent(ctx context.Context, timeout time.Duration, hint string,
	request func(agent.Agent) error) error {
	callCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := k.connect(callCtx)
	if err != nil {
		return cmp.Or[error](ctx.Err(),
			&SSHAgentError{err, "start ssh-agent or gpg-agent, and set SSH_AUTH_SOCK to its socket"})
	}
	defer conn.Close()
	// The agent's client accepts no context, so closing the connection is the only way to interrupt a request.
	stop := context.AfterFunc(callCtx, func() { conn.Close() })
	defer stop()
	err = request(agent.NewClient(conn))
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case callCtx.Err() != nil:
		return &SSHAgentError{fmt.Errorf("no response within %s", words.Duration(timeout)), hint}
	default:
		return &SSHAgentError{fmt.Errorf("%w (%.200v)", ErrSSHAgentRefused, err), hint}
	}
}

func (k *SSHAgentKey) connect(ctx context.Context) (net.Conn, error) {
	switch {
	case k.config.Dial != nil:
		return k.config.Dial(ctx)
	case k.config.Socket == "":
		return nil, errors.New("cannot connect: SSH_AUTH_SOCK is not set")
	}
	conn, err := (&net.Dialer{}).DialContext(ctx, "unix", k.config.Socket)
	if err != nil {
		// Do not wrap err, because callers interpret fs.ErrNotExist as a missing key file.
		return nil, fmt.Errorf("cannot connect: %v", err)
	}
	return conn, nil
}

// Public returns an ed25519.PublicKey or an *ecdsa.PublicKey.
func (k *SSHAgentKey) Public() crypto.PublicKey { return k.public }

// Sign is equivalent to SignMessage for an Ed25519 key. It fails for a P-256 key, since ssh-agent cannot sign a digest.
func (k *SSHAgentKey) Sign(_ io.Reader, message []byte, options crypto.SignerOpts) ([]byte, error) {
	if _, isECDSA := k.public.(*ecdsa.PublicKey); isECDSA {
		return nil, errors.New("client: ssh-agent signs messages, not digests: use crypto.SignMessage")
	}
	return k.SignMessage(nil, message, options)
}

// SignMessage implements crypto.MessageSigner. For P-256, options must specify SHA-256, and the signature is in ASN.1
// DER. For Ed25519, options must specify no hash. SignMessage allows the agent one minute, and verifies its signature.
func (k *SSHAgentKey) SignMessage(_ io.Reader, message []byte, options crypto.SignerOpts) ([]byte, error) {
	hash := crypto.Hash(0)
	_, isECDSA := k.public.(*ecdsa.PublicKey)
	if isECDSA {
		hash = crypto.SHA256
	}
	if options.HashFunc() != hash {
		return nil, fmt.Errorf("client: ssh-agent cannot sign with %v and a key of type %s: "+
			"pass crypto.SHA256 for P-256, or crypto.Hash(0) for Ed25519",
			options.HashFunc(), k.sshKey.Type())
	}

	k.signMu.Lock()
	defer k.signMu.Unlock()
	if k.config.Waiting != nil {
		promptTimer := time.AfterFunc(touchPromptDelay, k.config.Waiting)
		defer promptTimer.Stop()
	}
	var signature *ssh.Signature
	const hint = "touch the security key or confirm when prompted. If there is no prompt, " +
		"run ssh-add -l to check that the key is still loaded. If the agent is locked, run ssh-add -X"
	err := k.callAgent(k.ctx, signTimeout, hint, func(a agent.Agent) (err error) {
		signature, err = a.Sign(k.sshKey, message)
		return err
	})
	if err != nil {
		return nil, err
	}
	if k.sshKey.Verify(message, signature) != nil {
		return nil, &SSHAgentError{errors.New("the agent returned an invalid signature"),
			"check that the right card is plugged in, and add the key again"}
	}

	if !isECDSA {
		return signature.Blob, nil // an Ed25519 signature needs no conversion
	}
	var pair struct{ R, S *big.Int } // the SSH encoding of an ECDSA signature: RFC 5656, 3.1.2
	if err := ssh.Unmarshal(signature.Blob, &pair); err != nil {
		return nil, err
	}
	return asn1.Marshal(pair)
}

// Close closes the connections to the nodes and cancels any pending signature. The key cannot be used afterwards.
func (k *SSHAgentKey) Close() { k.cancel() }
