package node

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/json"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/transport"
)

func socketConfig(path string, seal hsm.Source) Config {
	return Config{
		Memory: &Memory{}, Name: "a", Listen: "127.0.0.1:7400", Network: transport.NewMemory().Host("127.0.0.1"), Socket: path,
		Device: hsm.Token{Device: soft.NewMemory(soft.Options{})}, Seal: seal,
	}
}

func openOnSocket(t *testing.T, config Config) *Node {
	t.Helper()
	n, err := Open(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { n.Close(context.Background()) })
	return n
}

// askSocket sends a request over the socket.
func askSocket(t *testing.T, path, method, route, kind, body string) (int, []byte) {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", path)
	}}}
	r, err := http.NewRequestWithContext(t.Context(), method, "http://localhost"+route, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Content-Type", kind)
	r.Header.Set(api.HeaderRequest, strings.Repeat("ab", 16))
	answer, err := client.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	var content json.RawMessage
	if err := json.NewDecoder(answer.Body).Decode(&content); err != nil {
		t.Fatal(err)
	}
	return answer.StatusCode, content
}

// Only the owner can use the socket. It replaces a socket that a crash left behind, but
// no other file, and is removed when the node is closed.
func TestSocketIsItsOwners(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s")
	left, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	left.(*net.UnixListener).SetUnlinkOnClose(false)
	config := socketConfig(path, secret.StaticSource(secret.Random(32)))
	if _, err := Open(t.Context(), config); err == nil || !strings.Contains(err.Error(), "another process is listening") {
		t.Errorf("two on one socket: %v", err)
	}
	left.Close()
	n := openOnSocket(t, socketConfig(path, config.Seal))
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v %v", info.Mode(), err)
	}
	if code, body := askSocket(t, path, "GET", "/v1/whoami", "", ""); code != 200 || !strings.Contains(string(body), `"socket"`) {
		t.Errorf("%d %s", code, body)
	}
	// A caller on the socket never counts as an operator.
	if code, body := askSocket(t, path, "POST", "/v1/tokens", api.TypeJSON, "{}"); code != http.StatusForbidden {
		t.Errorf("%d %s", code, body)
	}
	n.Close(t.Context())
	if _, err := os.Stat(path); !os.IsNotExist(err) {
		t.Errorf("the socket is left: %v", err)
	}
	if err := os.WriteFile(path, []byte("mine"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(t.Context(), socketConfig(path, config.Seal)); err == nil || !strings.Contains(err.Error(), "not a socket") {
		t.Errorf("a file was used as a socket: %v", err)
	}
	if content, err := os.ReadFile(path); err != nil || string(content) != "mine" {
		t.Errorf("%s %v", content, err)
	}
	if _, err := Open(t.Context(), socketConfig(path+strings.Repeat("x", 108), config.Seal)); err == nil || !strings.Contains(err.Error(), "longer than") {
		t.Errorf("a path that is too long: %v", err)
	}
}

// A sealed node answers only health, status and the request that unseals it. The secret
// is read once and unseals the node.
func TestSealedNodeWaitsOnItsSocket(t *testing.T) {
	t.Parallel()
	path, seal := filepath.Join(t.TempDir(), "s"), []byte(strings.Repeat("k", 32))
	missing := func(context.Context) (*secret.Bytes, error) { return nil, os.ErrNotExist }
	n := openOnSocket(t, socketConfig(path, missing))
	if n.Sealed() == nil {
		t.Fatal("open without its seal secret")
	}
	for _, route := range []string{"/health/alive", "/health/state", "/v1/status", "/openapi.json"} {
		if code, body := askSocket(t, path, "GET", route, "", ""); code != 200 {
			t.Errorf("%s: %d %s", route, code, body)
		}
	}
	code, body := askSocket(t, path, "GET", "/health/ready", "", "")
	var health api.Health
	if err := json.Unmarshal(body, &health); err != nil || code != 503 || health.State != api.StateSealed || health.Missing == "" {
		t.Errorf("%d %s", code, body)
	}
	for _, route := range []string{"/v1/cluster", "/v1/members", "/v1/device"} {
		if code, body := askSocket(t, path, "GET", route, "", ""); code != 503 || !strings.Contains(string(body), `"sealed"`) {
			t.Errorf("%s: %d %s", route, code, body)
		}
	}
	enter := func(secret []byte) (int, []byte) {
		content, err := api.EncodeSecrets(secret)
		if err != nil {
			t.Fatal(err)
		}
		return askSocket(t, path, "POST", "/v1/secret/seal", api.TypeSecrets, string(content))
	}
	if code, body := enter([]byte("short")); code != 400 {
		t.Errorf("%d %s", code, body)
	}
	if code, body := askSocket(t, path, "POST", "/v1/secret/seal", api.TypeJSON, `{"seal":"x"}`); code != 400 {
		t.Errorf("a secret as JSON: %d %s", code, body)
	}
	if code, body := enter(seal); code != 200 || n.Sealed() != nil {
		t.Errorf("%d %s", code, body)
	}
	if code, body := askSocket(t, path, "GET", "/v1/device", "", ""); code != 200 {
		t.Errorf("after: %d %s", code, body)
	}
}

// While a node is starting, its hint does not ask for a secret that it already has.
func TestAStartingNodeAsksForPatience(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s")
	config := socketConfig(path, secret.StaticSource(secret.Random(32)))
	device := config.Device
	opening, open := make(chan struct{}), make(chan struct{})
	config.Device, config.OpenDevice = hsm.Token{}, func(context.Context, *hsm.Secret) (hsm.Token, error) {
		close(opening)
		<-open
		return device, nil
	}
	go func() {
		<-opening
		_, body := askSocket(t, path, "GET", "/v1/keys", "", "")
		if said := string(body); !strings.Contains(said, "starting") || !strings.Contains(said, "moment") || strings.Contains(said, "device enter") {
			t.Errorf("%s", said)
		}
		close(open)
	}()
	openOnSocket(t, config)
}

// A token that names another key than the member's is outdated, and the error says so.
func TestAStaleTokenIsCalledSo(t *testing.T) {
	t.Parallel()
	seal := secret.Random(secret.KeySize)
	network, path := transport.NewMemory(), filepath.Join(t.TempDir(), "socket")
	member, joiner := socketConfig("", secret.StaticSource(seal)), socketConfig(path, secret.StaticSource(seal))
	member.Network, joiner.Network, joiner.Listen = network.Host("127.0.0.1"), network.Host("127.0.0.2"), "127.0.0.2:7400"
	openOnSocket(t, member)
	openOnSocket(t, joiner)
	text, err := (&api.JoinToken{Cluster: [16]byte{1}, Address: "127.0.0.1:7400", Fingerprint: [32]byte{2}, Govern: 1}).Text()
	if err != nil {
		t.Fatal(err)
	}
	_, answer := askSocket(t, path, http.MethodPost, "/v1/cluster/join", api.TypeJSON, `{"token":"`+text+`"}`)
	var said api.Error
	if err := json.Unmarshal(answer, &said); err != nil {
		t.Fatal(err)
	}
	if said.Code != api.CodeExpired || !strings.Contains(said.Message, "the join token is stale: ") ||
		!strings.Contains(said.Message, "127.0.0.1:7400 presented the key fingerprint") || !strings.Contains(said.Hint, "repeat the command") {
		t.Errorf("%+v", said)
	}
	text, err = (&api.JoinToken{Cluster: [16]byte{1}, Address: "127.0.0.1:7401", Fingerprint: [32]byte{2}, Govern: 1}).Text()
	if err != nil {
		t.Fatal(err)
	}
	_, answer = askSocket(t, path, http.MethodPost, "/v1/cluster/join", api.TypeJSON, `{"token":"`+text+`"}`)
	if err := json.Unmarshal(answer, &said); err != nil || !strings.Contains(said.Hint, "firewalls") {
		t.Errorf("the member is gone: %+v, %v", said, err)
	}
}

// A node that was removed does not say that it is a member already.
func TestARemovedNodeRefusesToJoin(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s")
	n := openOnSocket(t, socketConfig(path, secret.StaticSource(secret.Random(secret.KeySize))))
	public, err := x509.MarshalPKIXPublicKey(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)).Public())
	if err != nil {
		t.Fatal(err)
	}
	cluster, err := n.Init(t.Context(), InitOptions{Operators: []Operator{{Name: "alice", Public: public}}})
	if err != nil {
		t.Fatal(err)
	}
	text, err := (&api.JoinToken{Cluster: cluster, Address: "127.0.0.1:7400", Fingerprint: [32]byte{2}, Govern: 1}).Text()
	if err != nil {
		t.Fatal(err)
	}
	n.local.StopWithError(ErrRemoved)
	_, answer := askSocket(t, path, http.MethodPost, "/v1/cluster/join", api.TypeJSON, `{"token":"`+text+`"}`)
	var said api.Error
	if err := json.Unmarshal(answer, &said); err != nil {
		t.Fatal(err)
	}
	if said.Code != api.CodeWrongState || !strings.Contains(said.Message, "was removed") || !strings.Contains(said.Message, "move its data directory away") {
		t.Errorf("%s", answer)
	}
}

// A repeated init succeeds, and its answer says that the cluster was there before.
func TestARepeatedInitSaysSo(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s")
	openOnSocket(t, socketConfig(path, secret.StaticSource(secret.Random(secret.KeySize))))
	public, err := x509.MarshalPKIXPublicKey(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)).Public())
	if err != nil {
		t.Fatal(err)
	}
	request, err := json.Marshal(api.InitRequest{Name: "test", Approvals: 1, Operators: []api.OperatorKey{{Name: "alice", Public: public}}})
	if err != nil {
		t.Fatal(err)
	}
	for _, before := range []bool{false, true} {
		status, answer := askSocket(t, path, http.MethodPost, "/v1/cluster/init", api.TypeJSON, string(request))
		var made api.InitResponse
		if err := json.Unmarshal(answer, &made); err != nil || status/100 != 2 || made.Before != before {
			t.Errorf("in the cluster before: %v: %d %s, %v", before, status, answer, err)
		}
	}
}
