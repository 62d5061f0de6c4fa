package api_test

import (
	"encoding/hex"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// batchOf returns a request with these items, count times.
func batchOf(count int, items ...string) string {
	return `{"batch_input":[` + strings.Join(slices.Repeat(items, count), ",") + "]}"
}

func wantCount(t *testing.T, text, part string, want int) {
	t.Helper()
	if got := strings.Count(text, part); got != want {
		t.Errorf("got %s %d times, want %d: %.400s", part, got, want, text)
	}
}

func TestABatchIsOneRequestWithARecordForEachItem(t *testing.T) {
	for _, via := range []string{"port", "agent"} {
		sink := filepath.Join(t.TempDir(), "audit")
		configure := func(m *nodetest.Member) {
			m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + sink, Required: true}}
		}
		t.Run(via, func(t *testing.T) {
			run(t, 1, nodetest.Options{Configure: configure}, func(t *testing.T, f *transitFixture) {
				f.Create(f.at, "a/mac", hsm.HMAC256)
				var mu sync.Mutex
				told := map[string]int{}
				if via == "agent" {
					custodian := custodian.Recorded(custodian.FromClient(f.Client()), func(u custodian.Use) {
						mu.Lock()
						defer mu.Unlock()
						told[u.Operation]++
					})
					at := api.Endpoint{ID: f.at.ID().String(), Address: f.at.Addr(), Fingerprint: f.at.Fingerprint().String()}
					f.http = &http.Client{Transport: viaAgent{custodian, at}}
				}
				good := withField("ciphertext", f.want(200, f.owner, "PUT a/encrypt/aes", batchOf(100, plaintext)))
				got := f.want(400, f.owner, "PUT a/decrypt/aes", batchOf(50, `{"associated_data":"YQ==",`+good[1:], good))
				wantCount(t, got, `associated_data","plaintext":"","reference":""},{"plaintext":"YQ=="`, 50)
				wantCount(t, f.want(200, f.owner, "PUT a/sign/ec", batchOf(100, input)), "vault:v1:", 100)
				wantCount(t, f.want(200, f.owner, "PUT a/hmac/mac", batchOf(100, input)), "vault:v1:", 100)

				records, err := os.ReadFile(sink)
				clustertest.Must(t, err)
				metrics := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Get(f.at, "/metrics").Body
				wantCount(t, string(records), `"decryption_failed"`, 50)
				for _, verb := range []string{"encrypt", "decrypt", "sign", "mac"} {
					wantCount(t, string(records), `"key.`+verb+`"`, 100)
					wantCount(t, strings.Join(regexp.MustCompile(`"key use".*`).FindAllString(string(f.log.Bytes()), -1), ""), "verb="+verb, 100)
					wantCount(t, string(metrics), `requests_total{code="",route="key.`+verb+"\"} 1\n", 1)
					if via == "agent" && told[verb] != 100 {
						t.Errorf("the agent has logged %d calls of %s", told[verb], verb)
					}
				}
				large := `{"plaintext":"` + strings.Repeat("A", 100<<10) + `"}`
				tooLarge := `{"plaintext":"` + strings.Repeat("A", 400<<10) + `"}`
				got = f.want(400, f.owner, "PUT a/encrypt/aes", batchOf(2, large, large, large, large, tooLarge))
				wantCount(t, got, "vault:v1:", 8)

				clustertest.Must(t, errors.Join(os.Remove(sink), os.Mkdir(sink, 0o700)))
				wantCount(t, f.want(503, f.owner, "PUT a/decrypt/aes", batchOf(50, good), "audit sink"), "YQ==", 0)
			})
		})
	}
}

func TestLimitsAndApprovalsCountEachItem(t *testing.T) {
	run(t, 3, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		rule, err := clustertest.OpenKeyRule(t.Context(), f.Leader().Node, "a/ec", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(rule.ID, 1)
		rewrapper := f.token("rewrapper", "a/", fsm.Encrypt|fsm.Decrypt, 0)
		for _, token := range []string{f.owner, rewrapper} {
			f.propose(&fsm.ClientLimit{Fingerprint: f.fingerprint(token), Limit: fsm.UseLimit{Keys: "a/aes", Count: 48, Seconds: 3600}})
		}
		virtualtime.Sleep(5 * time.Second)
		got := f.want(429, f.owner, "PUT a/encrypt/aes", batchOf(100, plaintext))
		wantCount(t, got, "vault:v1:", 48)
		wantCount(t, f.want(200, rewrapper, "PUT a/rewrap/aes", batchOf(100, withField("ciphertext", got))), "vault:v1:", 24)

		two := batchOf(1, input, `{"input":"Yg=="}`)
		var first fsm.CeremonyID
		hex.Decode(first[:], regexp.MustCompile(`[0-9a-f]{32}`).Find([]byte(f.want(403, f.owner, "PUT a/sign/ec", two))))
		f.Approve(first, 1)
		wantCount(t, f.want(200, f.owner, "PUT a/sign/ec", two, "permission denied"), "vault:v1:", 1)
	})
}

func TestABatchEndsWithTheClientsRights(t *testing.T) {
	run(t, 1, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		for token, end := range map[string]func(){
			f.owner: func() { f.propose(&fsm.ClientRemove{Fingerprint: f.fingerprint(f.owner)}) },
			f.token("brief", "a/", fsm.Encrypt, 900*time.Millisecond): func() { time.Sleep(950 * time.Millisecond) },
		} {
			tenth := f.at.Device.Calls(hsmtest.OpSeal) + 10
			f.at.Device.Hook(func(call hsmtest.Call) {
				if call.Op == hsmtest.OpSeal && call.Number == tenth {
					end()
				}
			}, nil)
			wantCount(t, f.want(403, token, "PUT a/encrypt/aes", batchOf(100, plaintext)), "vault:v1:", 10)
		}
	})
}

// The batch takes longer than one request to a node may.
func TestSlowDevicesShareABatch(t *testing.T) {
	testtier.Long(t)
	run(t, 3, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
		const count, takes = 600, 700 * time.Millisecond
		for _, m := range f.Members {
			clustertest.MakeHardware(m)
			f.AwaitDevice(m)
			f.CheckSign(m, "a/ec")
			m.Device.Hook(func(call hsmtest.Call) {
				if call.Op == hsmtest.OpSign {
					time.Sleep(takes)
				}
			}, nil)
		}
		at := api.Endpoint{ID: f.at.ID().String(), Address: f.at.Addr(), Fingerprint: f.at.Fingerprint().String()}
		f.http = &http.Client{Transport: viaAgent{custodian.FromClient(f.Client()), at}}
		began := time.Now()
		wantCount(t, f.want(200, f.owner, "PUT a/sign/ec", batchOf(count, input)), "vault:v1:", count)
		if took := time.Since(began); took > count*takes/2 {
			t.Errorf("three devices took %s of virtual time", took)
		}
	})
}

func TestASinkThatFailsCostsOnePartOfABatch(t *testing.T) {
	sink := filepath.Join(t.TempDir(), "audit")
	configure := func(m *nodetest.Member) {
		m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + sink, Required: true}}
	}
	run(t, 1, nodetest.Options{Configure: configure}, func(t *testing.T, f *transitFixture) {
		before := f.at.Device.Calls(hsmtest.OpSeal)
		f.at.Device.Hook(func(call hsmtest.Call) {
			if call.Op == hsmtest.OpSeal && call.Number == before+300 {
				clustertest.Must(t, errors.Join(os.Remove(sink), os.Mkdir(sink, 0o700)))
			}
		}, nil)
		wantCount(t, f.want(503, f.owner, "PUT a/encrypt/aes", batchOf(1000, plaintext), "audit sink"), "vault:v1:", 256)
		if used := f.at.Device.Calls(hsmtest.OpSeal) - before; used != 384 {
			t.Errorf("the key was used %d times", used)
		}
	})
}
