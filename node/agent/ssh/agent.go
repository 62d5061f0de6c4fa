// Package ssh is an ssh-agent whose private keys stay in a cluster's devices. ssh, git, ssh-keygen when it signs
// certificates, and sshd for its host keys can use it. Its API may change in any release.
//
// Create an agent with [New], and serve it on a connection with ServeAgent from
// golang.org/x/crypto/ssh/agent.
//
// The agent signs with every enabled version of the keys under a prefix. Programs use only the keys that
// it lists, but ssh tries them all, and servers abort a login after six rejected keys. So the agent lists each
// key's newest version, and an older one only if a file in [Config.Folder] contains its public key or a
// certificate for it. It lists all versions to ssh-keygen, which signs for git: see [New].
//
// These keys sign no certificates. A certificate authority needs an agent of its own: see [Config.Authority].
//
// While the cluster is unavailable, the agent responds promptly with a cached list, so that logins
// with other keys are not delayed. Signing always requires the cluster.
//
// RSA keys sign with SHA-256 and SHA-512, never with SHA-1. Requests that would change keys
// are refused. The protocol cannot transmit error messages, so ServeAgent writes them to the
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

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// DefaultPrefix is used if [Config.Prefix] is empty.
const DefaultPrefix = "ssh/"

// callTimeout limits a request to list keys or to sign, excluding any time spent waiting for approvals.
// sshd allows two minutes for a login.
const callTimeout = time.Minute

// Config specifies which keys and certificates an agent offers.
type Config struct {
	// Prefix restricts the agent to the keys whose names begin with it. If it is empty, DefaultPrefix is used.
	Prefix string
	// Authority, if not empty, is the key of a certificate authority, as NAME or NAME@VERSION. The agent then
	// ignores Prefix, and signs only SSH certificates. For NAME, it offers all enabled versions, newest first.
	Authority string
	// Folder, if not empty, is a directory of *.pub files in the format of ssh-keygen. Each file contains
	// a certificate for a key, or the public key of an older version that should also be listed. The
	// directory is read each time the keys are listed.
	Folder string
	// Log receives warnings about files in Folder that cannot be read, and about data that a key must not
	// sign. If it is nil, they are discarded.
	Log *slog.Logger
	// Memory caches the list of keys. A server that creates an agent for each connection should pass the
	// same Memory to all of them. If it is nil, the agent uses a cache of its own.
	Memory *Memory
}

// keyring implements the agent. A signature request specifies only a public key, so keyring caches the key version,
// or identity, to which each public key belongs. That is safe because a version's public key never changes.
type keyring struct {
	ctx       context.Context
	custodian custodian.Custodian
	config    Config

	mu          sync.Mutex
	byPublicKey map[string]identity // the versions last fetched from the cluster, by public key in SSH wire format
}

// New returns an agent that offers the keys which are visible through custodian. The agent is safe for
// concurrent use. When ctx is done, its pending calls are cancelled, except that a request for the list
// of keys continues in the background for up to a minute, to update the [Memory].
//
// To let git sign with a key's older versions, create an agent for each connection, and store the name of the
// connected process in ctx with [custodian.WithProgram].
func New(ctx context.Context, custodian custodian.Custodian, config Config) sshagent.ExtendedAgent {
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

// SignWithFlags signs with any usable version of the agent's keys. A program that has the public
// key of an older version can use it even if it is not listed.
func (k *keyring) SignWithFlags(key ssh.PublicKey, data []byte, flags sshagent.SignatureFlags) (*ssh.Signature, error) {
	algorithm := "" // selects the key's default; only RSA has a choice
	if underlyingKey(key).Type() == ssh.KeyAlgoRSA {
		switch {
		case flags&sshagent.SignatureFlagRsaSha256 != 0:
			algorithm = ssh.KeyAlgoRSASHA256
		case flags&sshagent.SignatureFlagRsaSha512 != 0:
			algorithm = ssh.KeyAlgoRSASHA512
		default:
			return nil, errors.New(
				"agent/ssh: RSA with SHA-1 is not supported: enable rsa-sha2-256 or rsa-sha2-512 instead of ssh-rsa; " +
					"if the SSH program is too old for those, upgrade it")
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

// Extension rejects all extensions. They are optional: ssh works without session-bind@openssh.com.
func (k *keyring) Extension(string, []byte) ([]byte, error) {
	return nil, sshagent.ErrExtensionUnsupported
}

var errReadOnly = errors.New("agent/ssh: the agent cannot change keys: " + hints.For(cause.AgentReadOnly))

func (k *keyring) Add(sshagent.AddedKey) error { return errReadOnly }
func (k *keyring) Remove(ssh.PublicKey) error  { return errReadOnly }
func (k *keyring) RemoveAll() error            { return errReadOnly }
func (k *keyring) Lock([]byte) error           { return errReadOnly }
func (k *keyring) Unlock([]byte) error         { return errReadOnly }

// underlyingKey returns the certified key if key is a certificate, and otherwise the key itself.
func underlyingKey(key ssh.PublicKey) ssh.PublicKey {
	// A key from a client of the agent is an opaque blob, which must be parsed to recognise a certificate.
	if parsed, err := ssh.ParsePublicKey(key.Marshal()); err == nil {
		key = parsed
	}
	if certificate, ok := key.(*ssh.Certificate); ok {
		return certificate.Key
	}
	return key
}

func keysEqual(a, b ssh.PublicKey) bool { return bytes.Equal(a.Marshal(), b.Marshal()) }
