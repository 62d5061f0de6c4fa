// Package ssh is an ssh-agent whose private keys stay in a cluster's devices. ssh, git, ssh-keygen when it
// signs certificates, and sshd for its host keys can use it. This package is for programs that serve this
// protocol themselves, instead of running nodectl agent. Its API is stable.
//
// [New] makes the agent, and ServeAgent of golang.org/x/crypto/ssh/agent serves it on a
// connection.
//
// The agent lists the newest usable version of each key under a prefix. Programs use only
// keys that are listed, but servers end a login after six keys that do not fit. So an older
// version is listed only if a file in [Config.Folder] has its public key, or a certificate
// for it.
//
// While the cluster is away the agent answers at once with the last list, so that logins with
// other keys do not wait. A signature always asks the cluster.
//
// RSA keys sign with SHA-256 and SHA-512, never with SHA-1. Requests that would change keys
// are refused. The protocol cannot transmit reasons, so ServeAgent writes them to the
// standard logger of package log.
package ssh

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/crypto/ssh"
	sshagent "golang.org/x/crypto/ssh/agent"

	"github.com/keycustodian/keycustodian/node/agent"
)

// DefaultPrefix is the prefix of the names of listed keys where Config sets none.
const DefaultPrefix = "ssh/"

// callTimeout is how long a list or a signature may take, apart from a wait for approvals.
// sshd allows two minutes for a login.
const callTimeout = time.Minute

// Config says what an agent lists.
type Config struct {
	// Prefix of the names of the keys; empty is DefaultPrefix.
	Prefix string
	// Folder has files *.pub in the format of ssh-keygen: certificates for keys, and public
	// keys of older versions that should be listed too. It is read for each list. Empty is
	// none.
	Folder string
	// Log gets warnings about files in Folder that cannot be read. Nil discards them.
	Log *slog.Logger
	// Memory is for a server that makes an agent for each connection: give them all the same.
	// With nil the agent has its own.
	Memory *Memory
}

// keyring is an agent. It can remember public keys, because that of a version never changes.
type keyring struct {
	ctx       context.Context
	custodian agent.Custodian
	config    Config

	mu    sync.Mutex
	known map[string]identity // by public key
}

// New makes an agent with the keys that a custodian's caller may see. It is safe for
// concurrent use. When ctx ends, all pending calls of the agent end too. Only a request for the
// list goes on, for a minute at most, to bring the Memory up to date.
func New(ctx context.Context, custodian agent.Custodian, config Config) sshagent.ExtendedAgent {
	if config.Prefix == "" {
		config.Prefix = DefaultPrefix
	}
	if config.Log == nil {
		config.Log = slog.New(slog.DiscardHandler)
	}
	if config.Memory == nil {
		config.Memory = &Memory{}
	}
	return &keyring{ctx: ctx, custodian: custodian, config: config}
}

func (k *keyring) List() ([]*sshagent.Key, error) {
	listed, err := k.list()
	if err != nil {
		return nil, err
	}
	keys := make([]*sshagent.Key, len(listed))
	for i, id := range listed {
		keys[i] = &sshagent.Key{Format: id.public.Type(), Blob: id.public.Marshal(), Comment: id.comment}
	}
	return keys, nil
}

func (k *keyring) Sign(key ssh.PublicKey, data []byte) (*ssh.Signature, error) {
	return k.SignWithFlags(key, data, 0)
}

// SignWithFlags signs with any usable version under the prefix. A program that has the public
// key of an older version can use it even if it is not listed.
func (k *keyring) SignWithFlags(key ssh.PublicKey, data []byte, flags sshagent.SignatureFlags) (*ssh.Signature, error) {
	algorithm := ""
	if underlyingKey(key).Type() == ssh.KeyAlgoRSA {
		switch {
		case flags&sshagent.SignatureFlagRsaSha256 != 0:
			algorithm = ssh.KeyAlgoRSASHA256
		case flags&sshagent.SignatureFlagRsaSha512 != 0:
			algorithm = ssh.KeyAlgoRSASHA512
		default:
			return nil, errors.New("agent/ssh: RSA with SHA-1 is not supported: the program is too old, or set to use ssh-rsa")
		}
	}
	id, err := k.find(key)
	if err != nil {
		return nil, err
	}
	s, err := k.signer(id)
	if err != nil {
		return nil, err
	}
	signature, err := s.SignWithAlgorithm(rand.Reader, data, algorithm)
	if err != nil {
		return nil, fmt.Errorf("agent/ssh: %s: %w", id.ref, err)
	}
	return signature, nil
}

// Signers returns signers for the listed keys, for ssh.PublicKeysCallback in Go programs.
func (k *keyring) Signers() ([]ssh.Signer, error) {
	listed, err := k.list()
	if err != nil {
		return nil, err
	}
	signers := make([]ssh.Signer, len(listed))
	for i, id := range listed {
		s, err := k.signer(id)
		if err != nil {
			return nil, err
		}
		signers[i] = s
		if certificate, ok := id.public.(*ssh.Certificate); ok {
			if signers[i], err = ssh.NewCertSigner(certificate, s); err != nil {
				return nil, err
			}
		}
	}
	return signers, nil
}

// Extension supports no extensions. Programs work without them: ssh does without
// session-bind@openssh.com.
func (k *keyring) Extension(string, []byte) ([]byte, error) {
	return nil, sshagent.ErrExtensionUnsupported
}

var errReadOnly = errors.New("agent/ssh: the agent cannot change keys: use nodectl key, and nodectl client for rights")

func (k *keyring) Add(sshagent.AddedKey) error { return errReadOnly }
func (k *keyring) Remove(ssh.PublicKey) error  { return errReadOnly }
func (k *keyring) RemoveAll() error            { return errReadOnly }
func (k *keyring) Lock([]byte) error           { return errReadOnly }
func (k *keyring) Unlock([]byte) error         { return errReadOnly }

// underlyingKey returns the key of a certificate, and any other key as it is.
func underlyingKey(key ssh.PublicKey) ssh.PublicKey {
	if parsed, err := ssh.ParsePublicKey(key.Marshal()); err == nil { // from a client of the agent, key is only bytes with a type
		key = parsed
	}
	if certificate, ok := key.(*ssh.Certificate); ok {
		return certificate.Key
	}
	return key
}

func keysEqual(a, b ssh.PublicKey) bool { return bytes.Equal(a.Marshal(), b.Marshal()) }
