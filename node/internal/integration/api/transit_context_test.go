package api_test

import (
	"encoding/hex"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const (
	tenantA, tenantB = `"context":"YQ=="`, `"context":"Yg=="`
	encryptForA      = `{"plaintext":"YQ==",` + tenantA + `}`
)

// decryption returns a body with the ciphertext of a response, and another field.
func decryption(response, field string) string {
	return `{` + regexp.MustCompile(`"ciphertext":"[^"]*"`).FindString(response) + `,` + field + `}`
}

func TestContextsAreBoundAfterTheUpgrade(t *testing.T) {
	previous := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(14) }
	run(t, 1, nodetest.Options{Configure: previous}, func(t *testing.T, f *transitFixture) {
		at := api.Endpoint{ID: f.at.ID().String(), Address: f.at.Addr(), Fingerprint: f.at.Fingerprint().String()}
		port := f.http
		running := custodian.Recorded(custodian.FromClient(f.Client()), func(custodian.Use) {}) // outlives the upgrade
		servers := func() []*http.Client {
			return []*http.Client{port, {Transport: viaAgent{running, at}}, {Transport: viaAgent{custodian.FromClient(f.at.Client()), at}}}
		}
		var old string
		for _, f.http = range servers() {
			old = f.want(200, f.owner, "PUT a/encrypt/aes", encryptForA, "nodectl cluster upgrade")
			f.want(200, f.owner, "PUT a/decrypt/aes", decryption(old, `"context":""`)) // as the previous release does
		}

		f.at.Close()
		f.at.Config.Memory.ReadUpTo(fsm.CommandVersion)
		f.at.Start()
		f.Eventually("the cluster is upgraded", func() bool {
			upgrade, _ := f.at.Client().ClusterUpgrade(t.Context(), api.UpgradeRequest{})
			return upgrade.CommandVersion == fsm.CommandVersion
		})
		virtualtime.Sleep(2 * time.Second)
		for _, f.http = range servers() {
			bound := f.want(200, f.owner, "PUT a/encrypt/aes", encryptForA, `"warnings":null`)
			for _, f.http = range servers() {
				f.want(200, f.owner, "PUT a/decrypt/aes", decryption(old, tenantA))
				f.want(200, f.owner, "PUT a/decrypt/aes", decryption(bound, tenantA))
				f.want(400, f.owner, "PUT a/decrypt/aes", decryption(bound, tenantB), "authentication failed")
			}
		}
	})
}

// Whether or not a value is bound, its decryption takes one approval, counts once, and has one audit record.
func TestAContextCostsNoSecondOperation(t *testing.T) {
	sink := filepath.Join(t.TempDir(), "audit")
	configure := func(m *nodetest.Member) {
		m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + sink, Required: true}}
	}
	run(t, 1, nodetest.Options{Configure: configure}, func(t *testing.T, f *transitFixture) {
		bodies := []string{
			decryption(f.want(200, f.owner, "PUT a/encrypt/aes", encryptForA), tenantA),
			decryption(f.want(200, f.owner, "PUT a/encrypt/aes", plaintext), tenantA),
		}
		limited := f.token("limited", "a/", fsm.Decrypt, 0)
		f.propose(&fsm.ClientLimit{Fingerprint: f.fingerprint(limited), Limit: fsm.UseLimit{Keys: "a/aes", Count: 2, Seconds: 3600}})
		virtualtime.Sleep(5 * time.Second)
		for _, body := range bodies {
			f.want(200, limited, "PUT a/decrypt/aes", body)
		}

		rule, err := clustertest.OpenKeyRule(t.Context(), f.at.Node, "a/aes", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(rule.ID, 1)
		virtualtime.Sleep(5 * time.Second)
		for _, body := range bodies {
			var id fsm.CeremonyID
			hex.Decode(id[:], []byte(regexp.MustCompile(`[0-9a-f]{32}`).FindString(f.want(403, f.owner, "PUT a/decrypt/aes", body))))
			f.Approve(id, 1)
			f.want(200, f.owner, "PUT a/decrypt/aes", body)
		}

		f.at.Close()
		records, err := os.ReadFile(sink)
		clustertest.Must(t, err)
		successes := regexp.MustCompile(`"key.decrypt".*"outcome":"ok"`).FindAll(records, -1)
		if len(successes) != 4 || strings.Contains(string(records), `"outcome":"`+string(api.CodeDecryption)) {
			t.Errorf("want four decryptions and no failed one:\n%s", records)
		}
	})
}
