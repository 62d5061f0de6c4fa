package ssh

import (
	"cmp"
	"context"
	"crypto"
	"crypto/mldsa"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// maxFileSize limits how many bytes are read from a file in Config.Folder.
const maxFileSize = 64 << 10

// identity is one version of a key, or a certificate for it.
type identity struct {
	ref       string // NAME@VERSION
	comment   string
	public    ssh.PublicKey // the key, or a certificate for it
	cryptoKey crypto.PublicKey
	newest    bool // this is the key's newest usable version
}

// list returns the identities that the agent offers, sorted by key name. During an outage it uses cached versions.
//
// SSH servers abort a login after a few rejected keys. To a program that may log in, list therefore offers only the
// newest version of each key, and any version for which Config.Folder contains a public key or a certificate. A
// version's certificates precede the version itself, because programs try identities in the order listed.
func (k *keyring) list() ([]identity, error) {
	// Memory calls k.load, and falls back to its cached list if the cluster is slow or unavailable.
	usable, err := k.config.Memory.list(k.ctx, k.load)
	if err != nil {
		return nil, err
	}
	fileKeys := k.readKeyDir()
	var listed []identity
	for _, id := range usable {
		include := id.newest || !k.mayLogIn()
		for _, fileKey := range fileKeys {
			if !keysEqual(underlyingKey(fileKey), id.public) {
				continue
			}
			if _, ok := fileKey.(*ssh.Certificate); ok {
				certified := id
				certified.public = fileKey
				listed = append(listed, certified)
			}
			include = true
		}
		if include {
			listed = append(listed, id)
		}
	}
	return listed, nil
}

// mayLogIn reports whether the agent's client may try the listed keys at a server. An authority's key signs no logins,
// and ssh-keygen only searches the list for the public key that it was given.
//
// The protocol does not reveal why a client lists the keys: ssh announces a login only from OpenSSH 8.9, and many other
// clients never do. A false process name gains nothing, because versions that are not listed sign too.
func (k *keyring) mayLogIn() bool {
	return k.config.Authority == "" && custodian.ProgramOf(k.ctx).Name != "ssh-keygen"
}

// load fetches all usable versions of the signing keys, and replaces the cache k.byPublicKey with them. The result is
// sorted by key name, with each key's newest version first.
func (k *keyring) load(ctx context.Context) ([]identity, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	usable, err := k.fetchIdentities(ctx)
	if err != nil {
		return nil, err
	}
	known := map[string]identity{}
	for _, id := range usable {
		known[string(id.public.Marshal())] = id
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.byPublicKey = known
	return usable, nil
}

// fetchIdentities returns the usable versions of the authority's key if there is one, or else of the keys under the
// prefix.
func (k *keyring) fetchIdentities(ctx context.Context) (usable []identity, err error) {
	if k.config.Authority == "" {
		for key, err := range k.custodian.Keys(ctx, k.config.Prefix) {
			if err != nil {
				return nil, err
			}
			usable = append(usable, usableIdentities(key)...)
		}
		return usable, nil
	}

	name, number, err := custodian.ParseRef(k.config.Authority)
	if err != nil {
		return nil, err
	}
	key, err := k.custodian.Key(ctx, name)
	if err != nil {
		return nil, err
	}
	if number != 0 {
		version, _ := custodian.Version(key, number) // usableIdentities skips a version that is absent or not enabled
		key.Versions = []api.KeyVersion{version}
	}
	return usableIdentities(key), nil
}

// usableIdentities returns the enabled versions of key, newest first. It returns none if the key may not sign or
// SSH does not support its type.
func usableIdentities(key api.Key) []identity {
	if !slices.Contains(key.Usage, api.VerbSign) {
		return nil
	}
	var usable []identity
	for _, version := range slices.Backward(key.Versions) {
		if version.State != api.VersionEnabled {
			continue
		}
		raw, err := x509.ParsePKIXPublicKey(version.Public)
		if _, isMLDSA := raw.(*mldsa.PublicKey); err != nil || isMLDSA { // the agent signs with no ML-DSA key
			continue
		}
		public, err := ssh.NewPublicKey(raw)
		if err != nil {
			continue
		}
		id := identity{ref: custodian.Ref(key.Name, version.Number), comment: key.Name,
			public: public, cryptoKey: raw, newest: len(usable) == 0}
		if !id.newest {
			id.comment = id.ref
		}
		usable = append(usable, id)
	}
	return usable
}

// find returns the version to which a public key or certificate belongs. If the version is not cached, find
// queries the cluster even during a known outage, because sshd signs without listing the keys first.
func (k *keyring) find(key ssh.PublicKey) (identity, error) {
	blob := underlyingKey(key).Marshal()
	k.mu.Lock()
	id, ok := k.byPublicKey[string(blob)]
	k.mu.Unlock()
	if ok {
		return id, nil
	}
	if _, err := k.load(k.ctx); err != nil {
		return identity{}, err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if id, ok = k.byPublicKey[string(blob)]; !ok {
		return identity{}, fmt.Errorf("agent/ssh: no usable key in %s matches the public key %s: %s",
			cmp.Or(k.config.Authority, k.config.Prefix+"*"), ssh.FingerprintSHA256(underlyingKey(key)),
			hints.For(cause.UnknownSSHKey))
	}
	return id, nil
}

// readKeyDir returns the certificates and public keys in Config.Folder. It logs and skips unreadable files.
func (k *keyring) readKeyDir() []ssh.PublicKey {
	if k.config.Folder == "" {
		return nil
	}
	entries, err := os.ReadDir(k.config.Folder)
	if err != nil {
		k.config.Log.Warn("ssh-agent: cannot read the certificate directory, so its certificates are not listed",
			"error", err)
	}
	var keys []ssh.PublicKey
	for _, entry := range entries {
		if filepath.Ext(entry.Name()) != ".pub" {
			continue
		}
		path := filepath.Join(k.config.Folder, entry.Name())
		key, err := readPublicKeyFile(path)
		if err != nil {
			k.config.Log.Warn("ssh-agent: skipping an unreadable certificate or public key file",
				"file", path, "error", err)
			continue
		}
		keys = append(keys, key)
	}
	return keys
}

func readPublicKeyFile(path string) (ssh.PublicKey, error) {
	if info, err := os.Stat(path); err != nil {
		return nil, err
	} else if !info.Mode().IsRegular() { // reading a pipe could block for ever
		return nil, errors.New("not a regular file")
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, maxFileSize))
	if err != nil {
		return nil, err
	}
	content = textfile.Plain(content) // removes a byte-order mark and converts UTF-16
	key, _, _, _, err := ssh.ParseAuthorizedKey(content)
	return key, err
}

// deviceSigner is a crypto.Signer that signs with one key version in the cluster.
type deviceSigner struct {
	keyring *keyring
	id      identity
	message []byte // the data whose digest is signed, which the key's approvers can inspect
}

func (s deviceSigner) Public() crypto.PublicKey { return s.id.cryptoKey }

func (s deviceSigner) Sign(_ io.Reader, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	ctx, cancel := approvalwait.WithTimeout(s.keyring.ctx, callTimeout) // excludes any wait for approvals
	defer cancel()
	return s.keyring.custodian.Sign(tobesigned.WithMessage(ctx, s.message), s.id.ref, digest, options)
}

// signer returns an SSH signer for id. For an RSA key, it excludes the SHA-1 algorithm ssh-rsa.
func (k *keyring) signer(id identity) (ssh.MultiAlgorithmSigner, error) {
	s, err := ssh.NewSignerFromSigner(deviceSigner{keyring: k, id: id})
	if err != nil {
		return nil, err
	}
	algorithms := []string{s.PublicKey().Type()}
	if algorithms[0] == ssh.KeyAlgoRSA {
		algorithms = []string{ssh.KeyAlgoRSASHA512, ssh.KeyAlgoRSASHA256}
	}
	return ssh.NewSignerWithAlgorithms(messageSigner{deviceSigner{keyring: k, id: id}, s.PublicKey()}, algorithms)
}

// messageSigner is an ssh.AlgorithmSigner that passes the whole message to its deviceSigner. It is needed because
// golang.org/x/crypto/ssh passes only the digest to a crypto.Signer.
type messageSigner struct {
	device deviceSigner
	public ssh.PublicKey
}

func (s messageSigner) PublicKey() ssh.PublicKey { return s.public }

func (s messageSigner) Sign(random io.Reader, data []byte) (*ssh.Signature, error) {
	return s.SignWithAlgorithm(random, data, "")
}

func (s messageSigner) SignWithAlgorithm(random io.Reader, data []byte, algorithm string) (*ssh.Signature, error) {
	config := s.device.keyring.config
	if err := config.checkPurpose(data); err != nil {
		config.Log.Warn("ssh-agent: refusing to sign", "key", s.device.id.ref, "error", err)
		return nil, err
	}
	s.device.message = data
	signer, err := ssh.NewSignerFromSigner(s.device)
	if err != nil {
		return nil, err
	}
	return signer.(ssh.AlgorithmSigner).SignWithAlgorithm(random, data, algorithm)
}
