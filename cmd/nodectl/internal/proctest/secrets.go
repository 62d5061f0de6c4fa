package proctest

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/hex"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// SecretSearch has the secrets that are searched for after a run of processes, and the place where
// each belongs.
type SecretSearch struct {
	t       testing.TB
	Planted nodetest.Planted
	home    map[string]string // the one file that may hold a secret, by its name
}

func NewSecretSearch(t testing.TB) *SecretSearch {
	return &SecretSearch{t, nodetest.Planted{}, map[string]string{}}
}

// AddSeal adds the seal secret in a file, and the PINs that follow from it for a device. The node
// has ended.
func (s *SecretSearch) AddSeal(file, device string) {
	s.t.Helper()
	content, err := os.ReadFile(file)
	if err != nil {
		s.t.Fatal(err)
	}
	if len(content) != 32 {
		if content, err = hex.DecodeString(strings.TrimSpace(string(content))); err != nil {
			s.t.Fatal(err)
		}
	}
	name := "seal secret in " + file
	if !bytes.Equal(s.Planted[name], content) {
		s.Plant(name, file, content)
	}
	if device == "" {
		return
	}
	token, err := drivers.Open(s.t.Context(), device)
	if err != nil {
		s.t.Fatal(err)
	}
	defer token.Close()
	for what, source := range map[string]func(context.Context) (*hsm.Secret, error){
		"PIN": token.PIN, "SO-PIN": token.SOPIN,
	} {
		pin, err := source(s.t.Context())
		if err != nil {
			s.t.Fatal(err)
		}
		s.Planted.Plant(what+" of "+device, pin)
	}
}

// AddSigner adds an Ed25519 key. The DER form ends with its 32 bytes, which are therefore found in
// that form, and in the single base64 line of the PEM form.
func (s *SecretSearch) AddSigner(file string, key crypto.Signer) {
	s.t.Helper()
	der, err := x509.MarshalPKCS8PrivateKey(key)
	seed := key.(ed25519.PrivateKey).Seed()
	if err != nil || !bytes.HasSuffix(der, seed) {
		s.t.Fatalf("%x: %v", der, err)
	}
	s.Plant("key in "+file, file, seed)
}

// AddToken adds the secret part of a join token.
func (s *SecretSearch) AddToken(file, text string) {
	s.t.Helper()
	token, err := api.ParseJoinToken(strings.TrimSpace(text))
	if err != nil {
		s.t.Fatal(err)
	}
	s.Plant("token for "+file, file, token.Secret[:])
}

// Plant adds a secret to those that are searched for.
func (s *SecretSearch) Plant(name, home string, value []byte) {
	for s.Planted[name] != nil {
		name += ", later"
	}
	s.Planted[name], s.home[name] = bytes.Clone(value), home
}

// search searches all files below a folder, and all output. A secret whose file still exists must
// be found there.
func (s *SecretSearch) search(folder string, said map[string][]byte) {
	s.t.Helper()
	places := map[string][]byte{}
	maps.Copy(places, said)
	if err := cli.WalkLiveDir(os.DirFS(folder), func(path string, content []byte) error {
		places[filepath.Join(folder, path)] = content
		return nil
	}); err != nil {
		s.t.Fatal(err)
	}
	if len(places) < 30 {
		s.t.Errorf("only %d places to search: the run is not what it was", len(places))
	}
	atHome := 0
	for place, content := range places {
		for _, found := range s.Planted.Search(content) {
			name := found[:strings.LastIndex(found, ", ")]
			if s.home[name] == place {
				atHome++
				continue
			}
			s.t.Errorf("%s: found %s", place, found)
		}
	}
	if atHome < 4 {
		s.t.Errorf("only %d secrets are found at home: what would be found elsewhere?", atHome)
	}
}

// Secret is a secret that the test has made itself.
type Secret struct {
	Name, Home string // see SecretSearch
	Value      []byte
}

// transcript records the output of commands.
type transcript struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (h *transcript) keep(said ...string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, s := range said {
		h.text.WriteString(s)
	}
}

// CheckSecrets checks that nothing which a node or one of alice's commands wrote or printed
// contains a secret. The nodes have ended.
func (p *Cluster) CheckSecrets() {
	p.T.Helper()
	s := NewSecretSearch(p.T)
	s.AddSigner(p.Path("alice.pem"), p.Key)
	for _, n := range p.Nodes {
		s.AddSeal(n.Seal, n.device())
	}
	for _, text := range p.Tokens {
		s.AddToken(p.Path("token"), text)
	}
	for _, secret := range p.Secrets {
		s.Plant(secret.Name, secret.Home, secret.Value)
	}
	if want := 1 + 3*len(p.Nodes) + len(p.Tokens) + len(p.Secrets); len(s.Planted) != want || len(p.Tokens) < 2 {
		p.T.Errorf("%d secrets, want %d", len(s.Planted), want)
	}
	s.search(p.Dir, map[string][]byte{"command lines": p.output.text.Bytes()})
}

// CheckSecrets checks dev's cluster at its end. The first node's secrets from before its
// reseal were added earlier.
func (d *Dev) CheckSecrets(s *SecretSearch) {
	d.T.Helper()
	key, err := os.ReadFile(d.Path("operator.pem"))
	if err != nil {
		d.T.Fatal(err)
	}
	signer, err := client.ParseKey(key)
	if err != nil {
		d.T.Fatal(err)
	}
	s.AddSigner(d.Path("operator.pem"), signer)
	for _, i := range []string{"1", "2", "3"} {
		s.AddSeal(d.Path("seal/"+i), "soft:"+d.Path("node-"+i+"/device")+"?seal-source=file:"+d.Path("seal/"+i))
	}
	said := map[string][]byte{
		"command lines": d.output.text.Bytes(), "dev's stdout": d.out.Bytes(), "dev's stderr": d.Stderr.Bytes(),
	}
	s.search(d.Dir, said)
}
