// Package kms is a KMS v2 plugin for Kubernetes. With it, kube-apiserver encrypts its data in etcd under a key of a
// custodian cluster. Its API may change in any release.
//
// Start with [New]. kube-apiserver derives the keys for its objects from a seed. It has the plugin encrypt a seed at
// startup and for each new version of the key, and polls the plugin every minute for the version to use.
//
// The plugin makes these guarantees:
//
//   - It never reverts to encrypting with an older version. If [Config.State] is set, this holds across restarts.
//   - It activates a new version only after a self-test, in which the version encrypts and decrypts a test value.
//   - It returns an encrypted seed only after verifying that the seed can be decrypted.
//
// A health check normally only looks up the key. It runs the self-test, which costs two key operations, for a new
// version and after a request has failed in a way that may affect other requests.
//
// While the cluster is unreachable, or the self-test fails because of a device, a limit or missing approvals,
// kube-apiserver's /healthz and /readyz fail with the reason, but writes continue. If the version is disabled or
// missing, or the plugin's client is denied access to it, kube-apiserver stops writing after three minutes.
package kms

import (
	"context"
	"net/http"
	"time"

	"github.com/keycustodian/keycustodian/node/custodian"
)

// Config specifies the plugin's key and state file.
type Config struct {
	// Key is the name of an AES key. The plugin's client needs the encrypt, decrypt and list permissions for it.
	Key string
	// State is the path of a file in which the plugin records the newest version that it has used. The file contains
	// no secret, and its directory must exist. If State is empty, a restarted plugin may use an older version until
	// it discovers the newest.
	//
	// Several plugins may share State, also for different keys. Each key has an additional file, whose path is State
	// followed by a dot and a hash of the key's name.
	State string
}

// New returns a server for the plugin, to be run on a Unix socket. The server uses HTTP/2 without TLS or
// authentication, so any program that can connect to it can decrypt.
func New(custodian custodian.Custodian, config Config) (*http.Server, error) {
	p := &plugin{custodian: custodian, config: config}
	if err := p.loadState(); err != nil {
		return nil, err
	}
	protocols := &http.Protocols{}
	protocols.SetUnencryptedHTTP2(true)
	return &http.Server{Handler: p, Protocols: protocols,
		ReadHeaderTimeout: 10 * time.Second, MaxHeaderBytes: 64 << 10}, nil
}

const service = "/v2.KeyManagementService/"

func (p *plugin) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if !isGRPC(r) {
		http.Error(w, "this is a Kubernetes KMS plugin: requests must use gRPC over HTTP/2",
			http.StatusUnsupportedMediaType)
		return
	}
	request, err := readMessage(r.Body)
	if err != nil {
		writeMessage(w, nil, err)
		return
	}
	response, err := p.dispatch(r.Context(), r.URL.Path, request)
	writeMessage(w, response, err)
}

// dispatch runs a gRPC method and returns its encoded response. The integer keys below are protobuf field numbers,
// which are defined with the methods in k8s.io/kms/apis/v2/api.proto.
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
		plaintext := in[1]
		ciphertext, keyID, err := p.encrypt(ctx, plaintext)
		return fields{1: ciphertext, 2: []byte(keyID)}.encode(), err
	case service + "Decrypt":
		ciphertext, keyID := in[1], string(in[3])
		plaintext, err := p.decrypt(ctx, ciphertext, keyID)
		return fields{1: plaintext}.encode(), err
	}
	return nil, statusErrorf(unimplemented,
		"%.80q is not a method of KMS v2: set apiVersion: v2 for this provider in the EncryptionConfiguration", method)
}
