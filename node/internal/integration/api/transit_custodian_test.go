package api_test

import (
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestATokenManagesAndUsesKeys(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		for _, kind := range []string{"ecdsa-p384", "ed25519", "rsa-2048"} {
			f.want(200, f.owner, "PUT a/keys/"+kind, `{"type":"`+kind+`"}`)
			signed := withField("signature", f.want(200, f.owner, "PUT a/sign/"+kind, input))
			f.want(200, f.owner, "PUT a/verify/"+kind, `{"signature_algorithm":"pss",`+signed[1:], `"valid":true`)
		}
		f.want(200, f.owner, "PUT a/keys/ec/csr", "", "CERTIFICATE REQUEST")
		key, err := f.at.Key(t.Context(), "a/ec")
		clustertest.Must(t, err)
		leaf := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: clustertest.ChainFor(t, key.Public(), time.Hour)[0]})
		f.send(f.owner, "PUT a/keys/ec/set-certificate", fmt.Sprintf(`{"certificate_chain":%q}`, leaf))
		f.want(200, f.owner, "GET a/keys/ec", "", "BEGIN CERTIFICATE")
		f.want(200, f.owner, "PUT a/random/8", "", "random_bytes")
		f.want(200, f.owner, "LIST a/keys", "", `"aes","ec"`)
		old := withField("ciphertext", f.want(200, f.owner, "PUT a/encrypt/aes", plaintext))
		f.want(200, f.owner, "PUT a/keys/aes/rotate", "")
		f.want(200, f.owner, "PUT a/keys/aes/config", `{"min_decryption_version":2,"auto_rotate_period":"48h"}`)
		f.want(400, f.owner, "PUT a/decrypt/aes", old, "too old")
		f.want(200, f.owner, "PUT a/keys/aes/config", `{"min_decryption_version":1,"deletion_allowed":true}`)
		f.want(200, f.owner, "PUT a/rewrap/aes", old, "vault:v2:")
		f.want(200, f.owner, "DELETE a/keys/aes", "")
		f.want(400, f.owner, "PUT a/encrypt/aes", plaintext)
	})
}

func TestOneVerbIsEnoughAndGivesNoMore(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		f.Create(f.at, "a/mac", hsm.HMAC256)
		answer := func(field, request, body string) string { return withField(field, f.want(200, f.owner, request, body)) }
		uses := []struct {
			verb          fsm.Verbs
			request, body string
		}{
			{fsm.Sign, "PUT a/sign/ec", input},
			{fsm.Encrypt, "PUT a/encrypt/aes", plaintext},
			{fsm.MAC, "PUT a/hmac/mac", input},
			{fsm.MAC, "PUT a/verify/mac", answer("hmac", "PUT a/hmac/mac", input)},
			{fsm.Verify, "PUT a/verify/ec", answer("signature", "PUT a/sign/ec", input)},
			{fsm.Decrypt, "PUT a/decrypt/aes", answer("ciphertext", "PUT a/encrypt/aes", plaintext)},
			{fsm.List, "GET a/keys/ec", ""},
			{fsm.List, "GET a/export/public-key/ec", ""},
		}
		for _, verb := range []fsm.Verbs{fsm.Sign, fsm.Encrypt, fsm.MAC, fsm.Verify, fsm.Decrypt} {
			token := f.token(verb.String(), "a/", verb, 0)
			for _, use := range uses {
				f.want(map[bool]int{true: 200, false: 403}[use.verb == verb], token, use.request, use.body)
			}
			f.want(404, token, "LIST a/keys", "")
		}
	})
}

// The follower is far from the leader, so its state lags, and a read barrier takes time.
func TestOnlyRefusalsWaitForTheLeader(t *testing.T) {
	run(t, 3, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		leader, far := f.Leader(), f.Follower()
		f.Network.Delay(leader.Host, far.Host, 50*time.Millisecond)
		f.at = far
		f.want(200, f.token("new", "a/", fsm.Sign, 0), "PUT a/sign/ec", input)
		first := withField("signature", f.want(200, f.owner, "PUT a/sign/ec", input))
		f.want(200, f.owner, "PUT a/encrypt/aes", plaintext)
		f.at = leader
		f.want(200, f.owner, "PUT a/keys/ec/rotate", "")
		second := withField("signature", f.want(200, f.owner, "PUT a/sign/ec", input, "vault:v2:"))
		f.at = far
		f.want(200, f.owner, "PUT a/verify/ec", second, `"valid":true`)
		virtualtime.Sleep(5 * time.Second)

		began := time.Now()
		f.want(200, f.owner, "PUT a/sign/ec", input)
		f.want(200, f.owner, "PUT a/verify/ec", first, `"valid":true`)
		f.want(200, f.owner, "PUT a/encrypt/aes", plaintext)
		f.want(403, "hvs.of-another-product", "PUT a/sign/ec", input)
		if took := time.Since(began); took != 0 {
			t.Errorf("the requests waited for %v", took)
		}
	})
}

func TestARuleAndALimitApplyToAToken(t *testing.T) {
	run(t, 3, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		rule, err := clustertest.OpenKeyRule(t.Context(), f.Leader().Node, "a/ec", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(rule.ID, 1)
		limit := fsm.UseLimit{Keys: "a/aes", Count: 1, Seconds: 3600}
		f.propose(&fsm.ClientLimit{Fingerprint: f.fingerprint(f.owner), Limit: limit})
		virtualtime.Sleep(5 * time.Second)

		named := regexp.MustCompile(`[0-9a-f]{32}`).FindString(f.want(403, f.owner, "PUT a/sign/ec", input))
		var id fsm.CeremonyID
		hex.Decode(id[:], []byte(named))
		f.want(200, f.owner, "PUT a/encrypt/aes", plaintext)
		f.at = f.Members[1]
		f.want(403, f.owner, "PUT a/sign/ec", input, named)
		f.Approve(id, 1)
		f.want(200, f.owner, "PUT a/sign/ec", input)
		f.want(403, f.owner, "PUT a/sign/ec", `{"input":"Yg=="}`)
		f.at = f.Members[2]
		answer, text := f.send(f.owner, "PUT a/encrypt/aes", plaintext)
		if answer.StatusCode != 429 || answer.Header.Get("Retry-After") == "" {
			t.Errorf("over the limit: %s %v %s", answer.Status, answer.Header, text)
		}
	})
}

func TestUsesAreRecordedWithoutTheToken(t *testing.T) {
	sink := filepath.Join(t.TempDir(), "audit")
	configure := func(m *nodetest.Member) {
		m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + sink, Required: true}}
	}
	run(t, 1, nodetest.Options{Configure: configure}, func(t *testing.T, f *transitFixture) {
		wrong := newToken()
		f.want(200, f.owner, "PUT a/sign/ec", input)
		f.want(403, f.owner, "PUT b/sign/ec", input)
		f.want(403, wrong, "PUT a/sign/ec", input)
		operator := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key)
		kept := string(operator.Get(f.at, "/metrics").Body) + string(clustertest.Backup(t, f.Cluster))
		var last json.RawMessage
		clustertest.Call(f.Cluster, f.at, api.KeyLastUses, api.KeyQuery{Key: "a/ec"}, &last)
		if !strings.Contains(string(last), `"owner"`) {
			t.Errorf("last uses: %s", last)
		}
		f.at.Close()
		records, err := os.ReadFile(sink)
		clustertest.Must(t, err)
		kept += string(records) + string(f.log.Bytes())
		for _, want := range []string{
			`"key.sign","target":"a/ec@1","detail":"\\tauth=token\\tsource=127.0.3.1".*"owner","outcome":"ok"`,
			`"key.sign","target":"b/ec".*"owner","outcome":"not_allowed"`,
			`transit_refusals_total{reason="token",status="403"} 1`, `api_requests_total{code="",route="key.sign"} 1`,
		} {
			if got := regexp.MustCompile(want).FindAllString(kept, -1); len(got) != 1 {
				t.Errorf("want %s once, got %q", want, got)
			}
		}
		if strings.Contains(kept, f.owner[5:20]) || strings.Contains(kept, wrong[5:20]) {
			t.Error("a token is in the metrics, the state, the records or the log")
		}

		clustertest.Must(t, errors.Join(os.Remove(sink), os.Mkdir(sink, 0o700)))
		f.at.Start()
		f.want(503, f.owner, "PUT a/sign/ec", input, "audit sink")
		f.want(503, "", "GET sys/health", "")
	})
}

func TestOnlyAKeyThatExistsIsLookedUpForItsCreation(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		f.want(200, f.owner, "PUT a/keys/new", "{}")
		f.want(200, f.owner, "PUT a/keys/new", "{}", "already existed")
		metrics := string(clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Get(f.at, "/metrics").Body)
		wantCount(t, metrics, `code="not_found",route="key.show"`, 0)
		wantCount(t, metrics, `code="exists"`, 0)
	})
}
