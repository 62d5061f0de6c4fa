// Package kms is a KMS v2 plugin for Kubernetes. With it, kube-apiserver encrypts its data in etcd under a
// key of a custodian cluster. This package is for programs that serve this protocol themselves, instead of
// running nodectl agent. Its API is stable.
//
// kube-apiserver asks the plugin to encrypt a seed when it starts, and again for each new
// version of the key. It derives the keys of its objects from the seed. Every minute it asks
// which version to use.
//
// Guaranteed: the plugin never goes back to an older version, even after a restart if
// [Config.State] is set. It uses a new version only after that has encrypted and decrypted a
// test value. It returns an encrypted seed only after it has decrypted the seed again.
//
// A health check only looks the key up. It uses the key, twice, for a new version, and after a
// request has failed in a way that may concern all others.
//
// While the cluster cannot be reached, or a due use fails because of a device, a limit or missing
// approvals, kube-apiserver's /healthz and /readyz fail with the reason, but it goes on
// writing. If the version is disabled, gone, or refused to the plugin's client, kube-apiserver
// stops writes after three minutes.
package kms

import (
	"context"
	"net/http"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
)

// Config says which key the plugin uses.
type Config struct {
	// Key is the name of an AES key. The plugin's client needs the rights to encrypt, decrypt
	// and list for it.
	Key string
	// State is a file in which the plugin stores the newest version that it has used. It
	// contains no secret. Its folder must exist. Without State, a restarted plugin may use an
	// older version until it learns of the newest.
	State string
}

// New makes a server of the plugin, for a unix socket. It speaks HTTP/2 without TLS, and any
// program that can connect can decrypt.
func New(custodian agent.Custodian, config Config) (*http.Server, error) {
	p := &plugin{custodian: custodian, config: config}
	if err := p.loadState(); err != nil {
		return nil, err
	}
	protocols := &http.Protocols{}
	protocols.SetUnencryptedHTTP2(true)
	return &http.Server{Handler: p, Protocols: protocols, ReadHeaderTimeout: 10 * time.Second, MaxHeaderBytes: 64 << 10}, nil
}

const service = "/v2.KeyManagementService/"

func (p *plugin) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if !isGRPC(r) {
		http.Error(w, "this is a KMS plugin for Kubernetes, which speaks gRPC over HTTP/2", http.StatusUnsupportedMediaType)
		return
	}
	message, err := readMessage(r.Body)
	if err == nil {
		message, err = p.dispatch(r.Context(), r.URL.Path, message)
	}
	writeMessage(w, message, err)
}

// dispatch answers a method. The methods and the numbers of their fields are those of
// k8s.io/kms/apis/v2/api.proto.
func (p *plugin) dispatch(ctx context.Context, method string, request []byte) ([]byte, error) {
	in, err := parseFields(request)
	if err != nil {
		return nil, err
	}
	switch method {
	case service + "Status":
		health, keyID, err := p.status(ctx)
		return fields{1: []byte("v2"), 2: []byte(health), 3: []byte(keyID)}.encode(), err
	case service + "Encrypt":
		ciphertext, keyID, err := p.encrypt(ctx, in[1])
		return fields{1: ciphertext, 2: []byte(keyID)}.encode(), err
	case service + "Decrypt":
		plaintext, err := p.decrypt(ctx, in[1], string(in[3]))
		return fields{1: plaintext}.encode(), err
	}
	return nil, statusErrorf(unimplemented, "%.80q is not a method of KMS v2", method)
}
