package transit_test

import (
	"bytes"
	"context"
	"crypto"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/batch"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

// served is a handler in front of a real cluster.
type served struct {
	testing.TB
	http.Handler
	cluster *nodetest.Cluster
}

func serve(t testing.TB) *served {
	cluster := nodetest.Start(t, 1)
	return &served{t, transit.New(transit.Config{Custodian: custodian.FromClient(cluster.Client())}), cluster}
}

// ask makes a request such as "PUT db/encrypt/app", with a body or with an empty one.
func (s *served) ask(what, body string) (status int, content map[string]any) {
	s.Helper()
	method, path, _ := strings.Cut(what, " ")
	w := httptest.NewRecorder()
	s.ServeHTTP(w, httptest.NewRequest(method, "/v1/"+path, strings.NewReader(body)))
	if w.Code == http.StatusNoContent {
		return w.Code, nil
	}
	if err := json.Unmarshal(w.Body.Bytes(), &content); err != nil || w.Header().Get("Content-Type") != "application/json" {
		s.Fatalf("%s: %d %q: %v", what, w.Code, w.Body, err)
	}
	return w.Code, content
}

// must makes a request that must succeed, and returns its data.
func (s *served) must(what, body string) map[string]any {
	s.Helper()
	status, content := s.ask(what, body)
	data, _ := content["data"].(map[string]any)
	if status != http.StatusOK {
		s.Fatalf("%s %s: %d %v", what, body, status, content)
	}
	return data
}

// refuses makes a request that must be refused with these words.
func (s *served) refuses(what, body string, status int, words string) {
	s.Helper()
	got, content := s.ask(what, body)
	said, _ := content["errors"].([]any)
	if got != status || len(said) != 1 || !strings.Contains(fmt.Sprint(said[0]), words) {
		s.Errorf("%s %s: %d %v, want %d with %q", what, body, got, content, status, words)
	}
}

func b64(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }

func object(pairs ...any) string {
	fields := map[string]any{}
	for i := 0; i < len(pairs); i += 2 {
		fields[pairs[i].(string)] = pairs[i+1]
	}
	content, _ := json.Marshal(fields)
	return string(content)
}

func TestEncryption(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("POST db/keys/app", "")
	s.must("PUT db/keys/rsa", object("type", "rsa-2048"))
	for _, key := range []string{"app", "rsa"} {
		first := s.must("PUT db/encrypt/"+key, object("plaintext", b64("secret"), "associated_data", b64("row 7")))
		if text := first["ciphertext"].(string); !strings.HasPrefix(text, "vault:v1:") || first["key_version"] != 1.0 {
			t.Errorf("encrypted: %v", first)
		}
		s.must("POST db/keys/"+key+"/rotate", "")
		again := s.must("PUT db/rewrap/"+key, object("ciphertext", first["ciphertext"], "associated_data", b64("row 7")))
		if !strings.HasPrefix(again["ciphertext"].(string), "vault:v2:") {
			t.Errorf("wrapped again: %v", again)
		}
		for _, made := range []map[string]any{first, again} {
			if got := s.must("PUT db/decrypt/"+key,
				object("ciphertext", made["ciphertext"], "associated_data", b64("row 7"))); got["plaintext"] != b64("secret") {
				t.Errorf("decrypted: %v", got)
			}
			s.refuses("PUT db/decrypt/"+key, object("ciphertext", made["ciphertext"], "associated_data", b64("row 8")), 400, "message authentication failed")
		}
		old := s.must("PUT db/encrypt/"+key, object("plaintext", "", "key_version", "1"))
		if got := s.must("PUT db/decrypt/"+key, object("ciphertext", old["ciphertext"])); old["key_version"] != 1.0 || got["plaintext"] != "" {
			t.Errorf("nothing, encrypted by version 1: %v, then %v", old, got)
		}
	}
	data := s.must("PUT db/datakey/plaintext/app", object("bits", 512))
	if got := s.must("PUT db/decrypt/app", object("ciphertext", data["ciphertext"])); got["plaintext"] != data["plaintext"] ||
		len(data["plaintext"].(string)) != 88 {
		t.Errorf("data key: %v, decrypted %v", data, got)
	}
	if data = s.must("PUT db/datakey/wrapped/app", ""); data["plaintext"] != nil || data["ciphertext"] == nil {
		t.Errorf("wrapped data key: %v", data)
	}
	for body, size := range map[string]int{"": 44, object("bytes", 3, "format", "hex"): 6} {
		if got := s.must("PUT db/random", body)["random_bytes"].(string); len(got) != size {
			t.Errorf("random bytes: %q, want %d characters", got, size)
		}
	}
	if got := s.must("PUT db/random/platform/6", "")["random_bytes"].(string); len(got) != 8 {
		t.Errorf("random bytes: %q", got)
	}
}

func TestBatch(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	items := []map[string]any{}
	for i := range 40 {
		items = append(items, map[string]any{"plaintext": b64(fmt.Sprint("row ", i)), "reference": fmt.Sprint(i)})
	}
	made := s.must("PUT db/encrypt/app", object("batch_input", items))["batch_results"].([]any)
	back := s.must("PUT db/decrypt/app", object("batch_input", made))["batch_results"].([]any)
	for i, result := range back {
		if result := result.(map[string]any); result["plaintext"] != items[i]["plaintext"] || result["reference"] != fmt.Sprint(i) {
			t.Errorf("item %d: %v", i, result)
		}
	}
	made[1] = map[string]any{"ciphertext": "vault:v1:AAAA"}
	for _, partial := range []int{400, 207} {
		body := object("batch_input", made, "partial_failure_response_code", partial)
		status, content := s.ask("PUT db/decrypt/app", body)
		results := content["data"].(map[string]any)["batch_results"].([]any)
		if status != partial || results[1].(map[string]any)["error"] == nil || results[2].(map[string]any)["plaintext"] != items[2]["plaintext"] {
			t.Errorf("one of 40 is bad: %d %v", status, results[:3])
		}
	}
	s.refuses("PUT db/encrypt/none", object("batch_input", items), 400, "encryption key not found")
	s.refuses("PUT db/encrypt/app", object("batch_input", []any{}), 400, "missing batch input")
	s.refuses("PUT db/encrypt/app", object("batch_input", make([]map[string]any, 1001)), 400, "1 to 1000")
}

func TestKeys(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.refuses404(t, "LIST db/keys")
	s.refuses404(t, "GET db/keys/app")
	s.must("PUT db/keys/app", "")
	s.must("PUT db/sub/keys/below", "null")
	s.must("PUT db/keys/ec", object("type", "ecdsa-p256"))
	if got := s.must("GET db/keys?list=true", "")["keys"]; fmt.Sprint(got) != "[app ec]" {
		t.Errorf("keys: %v", got)
	}
	status, again := s.ask("PUT db/keys/app", object("type", "aes256-gcm96"))
	if status != 200 || !strings.Contains(fmt.Sprint(again["warnings"]), "already existed") {
		t.Errorf("made again: %d %v", status, again)
	}
	s.refuses("PUT db/keys/app", object("type", "ed25519"), 400, "different type aes256-gcm96")
	s.must("PUT db/keys/app/rotate", "")
	key := s.must("GET db/keys/app", "")
	if key["name"] != "app" || key["type"] != "aes256-gcm96" || key["latest_version"] != 2.0 ||
		len(key["keys"].(map[string]any)) != 2 || key["supports_encryption"] != true {
		t.Errorf("key: %v", key)
	}
	if key = s.must("GET db/keys/ec", ""); !strings.Contains(fmt.Sprint(key["keys"]), "BEGIN PUBLIC KEY") ||
		!strings.Contains(fmt.Sprint(key["keys"]), "name:P-256") {
		t.Errorf("key with a public half: %v", key)
	}
}

func (s *served) refuses404(t *testing.T, what string) {
	t.Helper()
	if status, content := s.ask(what, ""); status != 404 || fmt.Sprint(content["errors"]) != "[]" {
		t.Errorf("%s: %d %v, want 404 without a text, which clients do not treat as an error", what, status, content)
	}
}

func TestConfigureAndDelete(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	old := s.must("PUT db/encrypt/app", object("plaintext", b64("secret")))
	s.must("PUT db/keys/app/rotate", "")
	if key := s.must("PUT db/keys/app/config", object("min_decryption_version", 2)); key["min_decryption_version"] != 2.0 {
		t.Errorf("key: %v", key)
	}
	s.refuses("PUT db/decrypt/app", object("ciphertext", old["ciphertext"]), 400, "disabled")
	s.refuses("PUT db/keys/app/config", object("min_decryption_version", 3), 400, "latest key version is 2")
	s.refuses("DELETE db/keys/app", "", 400, "deletion is not allowed")
	if key := s.must("PUT db/keys/app/config", object("deletion_allowed", "true")); key["deletion_allowed"] != true {
		t.Errorf("key: %v", key)
	}
	status, said := s.ask("DELETE db/keys/app", "")
	if status != 200 || !strings.Contains(fmt.Sprint(said["warnings"]), "not be destroyed before") {
		t.Errorf("deleted: %d %v", status, said)
	}
	s.refuses404(t, "GET db/keys/app")
	s.refuses404(t, "LIST db/keys")
	s.refuses("PUT db/keys/app", "", 400, "names cannot be reused")
	s.refuses("PUT db/encrypt/app", object("plaintext", ""), 400, "")
}

// An option is refused by its name where ignoring it would change the meaning of the request.
func TestRefusals(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	s.must("PUT db/keys/ec", object("type", "ecdsa-p256"))
	for _, c := range []struct {
		what, body string
		status     int
		words      string
	}{
		{"PUT db/encrypt/none", object("plaintext", ""), 400, "encryption key not found"},
		{"PUT db/encrypt/app", object("plaintext", "", "key_version", 2), 400, "2"},
		{"PUT db/encrypt/app", object("plaintext", "", "derived", true), 400, "derived is not supported"},
		{"PUT db/encrypt/app", object("plaintext", "", "nonce", "YQ=="), 400, "nonce is not supported"},
		{"PUT db/encrypt/app", object("plaintext", "", "nonce", "YQ=="), 400, "themselves; omit the field"},
		{"PUT db/keys/new", object("derived", true), 400, "derived is not supported"},
		{"PUT db/keys/new", object("convergent_encryption", "true"), 400, "convergent_encryption is not supported"},
		{"PUT db/keys/new", object("exportable", true), 400, "exportable is not supported"},
		{"PUT db/keys/new", object("exportable", true), 400, "omit the field, because every key has an encrypted backup"},
		{"PUT db/keys/new", object("derived", true), 400, "use a separate key for each context"},
		{"PUT db/keys/new", object("type", "aes"), 400, "unknown key type"},
		{"PUT Db/keys/new", "", 400, "start with a lower-case letter"},
		{"PUT db/keys/app@1", "", 400, "key name"},
		{"PUT db/encrypt/app@1", object("plaintext", ""), 400, "key name"},
		{"PUT db/hmac/app", object("input", ""), 400, "HMAC"},
		{"PUT db/verify/ec", object("input", "", "hmac", "vault:v1:AA=="), 400, "requires a key of type hmac"},
		{"GET db/export/encryption-key/app", "", 400, "export"},
		{"GET db/backup/app", "", 400, "backup"},
		{"PUT db/keys/app/import", "", 400, "import"},
		{"DELETE db/keys/app/soft-delete", "", 400, "soft-delete"},
		{"PUT db/derive-key/new", "", 400, "derive-key"},
		{"PUT db/keys/ec/csr", `{"csr":"x"}`, 400, "no certificate request"},
		{"GET db/encrypt/app", "", 405, "unsupported operation"},
		{"PUT db/other/app", "", 404, "no handler"},
		{"PUT db/encrypt/app", "", 400, "missing plaintext"},
		{"PUT db/encrypt/app", "secret", 400, "must be a JSON object"},
		{"PUT db/encrypt/app", object("plaintext", "%"), 400, "plaintext: must be base64"},
		{"PUT db/encrypt/app", object("plaintext", b64(strings.Repeat("x", 256<<10+1))), 413, "datakey"},
		{"PUT db/encrypt/app", object("plaintext", strings.Repeat("x", transit.MaxBody)), 413, "datakey"},
		{"PUT db/encrypt/ec", object("plaintext", ""), 400, "allows sign, verify, but not encrypt"},
		{"PUT db/sign/app", object("input", ""), 400, "does not support signing"},
		{"PUT db/sign/ec/sha3-256", object("input", ""), 400, "invalid hash algorithm"},
		{"PUT db/sign/ec", object("input", b64("x"), "prehashed", true), 400, "must be 32 bytes, not 1"},
		{"PUT db/decrypt/app", object("ciphertext", "AAAA"), 400, "invalid ciphertext: no prefix"},
		{"PUT db/decrypt/app", object("ciphertext", "vault:v01:AAAA"), 400, "no prefix"},
		{"PUT db/decrypt/app", object("ciphertext", "vault:v9:"+b64(strings.Repeat("x", 40))), 400, "app"},
		{"PUT db/random/0", "", 400, "between 1 and 65536"},
	} {
		s.refuses(c.what, c.body, c.status, c.words)
	}
}

// The error for a client with few rights says which right it lacks, and how to get it.
func TestRights(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	s.must("PUT db/keys/ec", object("type", "ecdsa-p256"))
	for rights, lacks := range map[fsm.Verbs]map[string]string{
		fsm.List: {"PUT db/encrypt/app": "encrypt", "PUT db/sign/ec": "sign", "PUT db/keys/new": "create",
			"PUT db/keys/app/rotate": "rotate", "PUT db/random": "random"},
		fsm.Encrypt: {"GET db/keys/app": "list", "PUT db/sign/ec": "list", "PUT db/verify/ec": "list"},
	} {
		few := &served{t, transit.New(transit.Config{Custodian: custodian.FromClient(s.limited(rights))}), s.cluster}
		for what, right := range lacks {
			few.refuses(what, object("plaintext", "", "input", "", "signature", "vault:v1:AA=="), 403, fmt.Sprintf("needs the permission %q", right))
			few.refuses(what, object("plaintext", "", "input", "", "signature", "vault:v1:AA=="), 403, "nodectl client set")
		}
		if status, _ := few.ask("GET sys/health", ""); status != 200 {
			t.Errorf("health, to a client with the right %v: %d", rights, status)
		}
	}
}

// rejected is a custodian whose identity the cluster does not accept.
type rejected struct {
	noCluster
	code api.Code
}

func (r rejected) Key(context.Context, string) (api.Key, error) {
	return api.Key{}, &api.Error{Code: r.code, Message: "unknown caller", Hint: "add the client"}
}

func TestFailedAuthenticationRetainsItsHint(t *testing.T) {
	for _, code := range []api.Code{api.CodeUnauthenticated, api.CodeForbidden} {
		s := &served{TB: t, Handler: transit.New(transit.Config{Custodian: rejected{code: code}})}
		s.refuses("GET db/keys/app", "", 403, "add the client")
	}
}

// unapproved is a custodian whose signatures wait for approvals.
type unapproved struct{ custodian.Custodian }

func (unapproved) Sign(context.Context, string, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, &api.Error{Code: api.CodeUnapproved, Message: "it needs approvals", Hint: "approvers run nodectl approve"}
}

// The error for missing approvals says how to get them, and nothing of the client's rights.
func TestMissingApprovals(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/ec", object("type", "ecdsa-p256"))
	s.Handler = transit.New(transit.Config{Custodian: unapproved{custodian.FromClient(s.cluster.Client())}})
	status, content := s.ask("PUT db/sign/ec", object("input", ""))
	if said := fmt.Sprint(content["errors"]); status != 403 || said != "[permission denied: it needs approvals: approvers run nodectl approve]" {
		t.Errorf("%d %s", status, said)
	}
}

// limited returns a client of the cluster that has these rights to db/.
func (s *served) limited(rights fsm.Verbs) *client.Client {
	s.Helper()
	own := nodetest.NewOperator("few-" + strings.ReplaceAll(rights.String(), ",", "-"))
	add := &fsm.ClientAdd{Name: own.Name, Fingerprint: own.Public().Fingerprint(), Role: fsm.RoleUser, Prefixes: []string{"db/"}, Verbs: rights}
	if err := s.cluster.Leader().ProposeAs(s.Context(), s.cluster.Operators[0].Public().Fingerprint(), add); err != nil {
		s.Fatal(err)
	}
	member := s.cluster.Members[0]
	c, err := client.New(client.Config{
		Key: own.Key, Addresses: []string{member.Addr()}, Members: []string{member.Fingerprint().String()}, Dial: s.cluster.Network.Host("127.0.2.1").Dial,
	})
	if err != nil {
		s.Fatal(err)
	}
	s.Cleanup(c.Close)
	return c
}

// Clients try again after 503, so they get 503 while the custodians do not answer.
func TestAway(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	if status, content := s.ask("GET sys/health", ""); status != 200 || content["sealed"] != false {
		t.Errorf("health: %d %v", status, content)
	}
	s.cluster.Members[0].Crash()
	for _, what := range []string{"PUT db/encrypt/app", "PUT db/sign/app", "GET db/keys/app", "LIST db/keys", "PUT db/keys/app/rotate"} {
		s.refuses(what, object("plaintext", ""), 503, "")
	}
	if status, content := s.ask("GET sys/health", ""); status != 503 || content["sealed"] != true {
		t.Errorf("health: %d %v", status, content)
	}
	if status, _ := s.ask("GET sys/health?sealedcode=299&standbyok=true", ""); status != 299 {
		t.Errorf("health, with another status for sealed: %d", status)
	}
	if status, content := s.ask("GET sys/seal-status", ""); status != 200 || content["sealed"] != true {
		t.Errorf("seal status: %d %v", status, content)
	}
}

func TestToken(t *testing.T) {
	t.Parallel()
	h := transit.New(transit.Config{Custodian: stub{}, Token: "hvs.secret"})
	for _, c := range []struct {
		header string
		status int
	}{
		{"", 403}, {"X-Vault-Request=true", 403}, {"X-Vault-Token=hvs.secret", 200},
		{"X-Vault-Request=true X-Vault-Token=hvs.secres", 403}, {"X-Vault-Request=true X-Vault-Token=hvs.secret", 200},
		{"X-Vault-Request=true X-Vault-Token=hvs.secret X-Vault-Wrap-Ttl=60", 400},
	} {
		for _, what := range []string{"GET /v1/auth/token/lookup-self", "PUT /v1/auth/approle/login", "PUT /v1/auth/token/create"} {
			method, path, _ := strings.Cut(what, " ")
			r := httptest.NewRequest(method, path, nil)
			for _, header := range strings.Fields(c.header) {
				name, value, _ := strings.Cut(header, "=")
				r.Header.Set(name, value)
			}
			w := httptest.NewRecorder()
			h.ServeHTTP(w, r)
			if w.Code != c.status || c.status != 200 && bytes.Contains(w.Body.Bytes(), []byte("hvs.secret")) {
				t.Errorf("%s with %q: %d %s, want %d", what, c.header, w.Code, w.Body, c.status)
			}
		}
	}
}

// A namespace is the beginning of the mount, and a mount may have the same name as an
// operation.
func TestMounts(t *testing.T) {
	t.Parallel()
	s := serve(t)
	for _, mount := range []string{"transit", "a/b/c", "keys", "a/keys", "sign/encrypt", "a/datakey/plaintext", "a/config", "a/hash"} {
		s.must("PUT "+mount+"/keys/app", "")
		if got := s.must("LIST "+mount+"/keys", "")["keys"]; fmt.Sprint(got) != "[app]" {
			t.Errorf("%s: keys %v", mount, got)
		}
		made := s.must("PUT "+mount+"/encrypt/app", object("plaintext", b64(mount)))
		if got := s.must("PUT /"+strings.ReplaceAll(mount, "/", "//")+"//decrypt/app/",
			object("ciphertext", made["ciphertext"])); got["plaintext"] != b64(mount) {
			t.Errorf("%s: %v", mount, got)
		}
	}
	r := httptest.NewRequest("GET", "/v1/c/keys/app", nil)
	r.Header.Set("X-Vault-Namespace", "a/b/")
	w := httptest.NewRecorder()
	if s.ServeHTTP(w, r); w.Code != 200 {
		t.Errorf("with a namespace: %d %s", w.Code, w.Body)
	}
}

// noError ends the test if there is an error.
func noError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// noCluster is the base of a custodian that implements only the calls of its test. It accepts no batches.
type noCluster struct{ custodian.Custodian }

func (noCluster) SeenVersions() *custodian.NewestVersions { return new(custodian.NewestVersions) }

func (noCluster) HasCommandVersion(context.Context, uint64) (bool, error) { return true, nil }

func (noCluster) UseBatch(context.Context, batch.Operation, []api.Item) (uint32, []api.Result, error) {
	return 0, nil, nil
}
