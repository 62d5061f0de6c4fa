package kms_test

import (
	"context"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// withKey starts a cluster with the key.
func withKey(t *testing.T) (*nodetest.Cluster, *client.Client, custodian.Custodian) {
	t.Helper()
	cluster := nodetest.Start(t, 1)
	remote := cluster.Client()
	if _, err := remote.CreateKey(t.Context(), api.KeyCreateRequest{Name: "k8s/etcd", Type: "aes-256"}); err != nil {
		t.Fatal(err)
	}
	return cluster, remote, custodian.FromClient(remote)
}

func rotate(t *testing.T, custodian custodian.Custodian) {
	t.Helper()
	if _, err := custodian.RotateKey(t.Context(), "k8s/etcd"); err != nil {
		t.Fatal(err)
	}
}

func TestManyCallers(t *testing.T) {
	t.Parallel()
	_, _, custodian := withKey(t)
	a := serve(t, custodian, "")
	a.opens(a.seal("k8s/etcd@1"), "k8s/etcd@1") // works before the first Status too
	var calling sync.WaitGroup
	for range 50 {
		calling.Go(func() {
			a.names("k8s/etcd@1")
			a.opens(a.seal("k8s/etcd@1"), "k8s/etcd@1")
		})
	}
	calling.Wait()
}

// A new version is used once Status has returned it. Ciphertexts of older versions still
// decrypt.
func TestRotation(t *testing.T) {
	t.Parallel()
	_, remote, custodian := withKey(t)
	a := serve(t, custodian, "")
	a.names("k8s/etcd@1")
	first := a.seal("k8s/etcd@1")
	rotate(t, custodian)
	a.seal("k8s/etcd@1")
	a.names("k8s/etcd@2")
	a.opens(a.seal("k8s/etcd@2"), "k8s/etcd@2")
	a.opens(first, "k8s/etcd@1")

	rotate(t, custodian)
	if _, err := remote.Do(t.Context(), api.KeyDisable, api.KeyRequest{Key: "k8s/etcd@3"}, nil); err != nil {
		t.Fatal(err)
	}
	a.names("k8s/etcd@2") // a disabled version is not used
	if _, err := remote.Do(t.Context(), api.KeyDisable, api.KeyRequest{Key: "k8s/etcd@2"}, nil); err != nil {
		t.Fatal(err)
	}
	if got, err := a.call("Status"); !coded(err, "9") || !strings.Contains(err.Error(), "k8s/etcd@2 is disabled: run nodectl key enable") {
		t.Errorf("with the version disabled: %q, %v", got, err)
	}
	rotate(t, custodian)
	a.names("k8s/etcd@4")
}

// A version that was given up too early works again after the commands that the errors name.
func TestAVersionComesBack(t *testing.T) {
	t.Parallel()
	_, remote, custodian := withKey(t)
	a := serve(t, custodian, "")
	sealed := a.seal("k8s/etcd@1")
	rotate(t, custodian)
	a.names("k8s/etcd@2")
	change := func(routes ...string) {
		t.Helper()
		for _, route := range routes {
			var request any = api.KeyRequest{Key: "k8s/etcd@1"}
			if route == api.KeyDelete {
				request = api.KeyDeleteRequest{Key: "k8s/etcd@1"}
			}
			if _, err := remote.Do(t.Context(), route, request, nil); err != nil {
				t.Fatal(err)
			}
		}
	}
	for away, back := range map[string][]string{api.KeyDisable: {api.KeyEnable}, api.KeyDelete: {api.KeyUndelete, api.KeyEnable}} {
		change(away)
		if _, err := a.call("Decrypt", sealed, "", "k8s/etcd@1"); !coded(err, "9") || !strings.Contains(err.Error(), "secrets still need this version") {
			t.Errorf("after %s: %v", away, err)
		}
		a.names("k8s/etcd@2")
		change(back...)
		a.opens(sealed, "k8s/etcd@1")
	}
}

// With a rule the plugin works once a number of decryptions is approved.
func TestApprovedUsesLetKubernetesStart(t *testing.T) {
	t.Parallel()
	cluster, remote, custodian := withKey(t)
	rule, err := clustertest.OpenKeyRule(t.Context(), cluster.Leader().Node, "k8s/etcd", 1, nil, node.CeremonyOptions{})
	if err != nil {
		t.Fatal(err)
	}
	cluster.Approve(rule.ID, 1)
	cluster.Done(rule.ID)
	a := serve(t, custodian, "")
	cluster.Eventually("the status asks for approvals", func() bool {
		_, err := a.call("Status")
		return coded(err, "14") && strings.Contains(err.Error(), "nodectl key request")
	})
	var uses api.Ceremony
	if _, err := remote.Do(t.Context(), api.KeyUses, api.KeyUsesRequest{Key: "k8s/etcd", Verb: api.VerbDecrypt, Count: 100}, &uses); err != nil {
		t.Fatal(err)
	}
	for c := range cluster.Leader().View().Ceremonies() {
		if c.ID.String() == uses.ID {
			cluster.Approve(c.ID, 1)
		}
	}
	cluster.Eventually("the status is good", func() bool {
		got, err := a.call("Status")
		return err == nil && got[1] == "ok"
	})
	a.opens(a.seal("k8s/etcd@1"), "k8s/etcd@1")
}

// behind is a custodian with faults that a test can switch on. lags: it knows only the key's
// first version. anew: the last version is another one with the same number. broken:
// encrypting fails. wrong: it encrypts other bytes.
type behind struct {
	custodian.Custodian
	lags, anew, broken, wrong atomic.Bool
}

func (b *behind) Key(ctx context.Context, name string) (api.Key, error) {
	key, err := b.Custodian.Key(ctx, name)
	if err == nil && b.lags.Load() {
		key.Newest, key.Versions = 1, key.Versions[:1]
	}
	if err == nil && b.anew.Load() {
		last := &key.Versions[len(key.Versions)-1]
		last.CreatedAt = last.CreatedAt.Add(time.Hour)
	}
	return key, err
}

func (b *behind) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	if b.broken.Load() {
		return api.EncryptResponse{}, &api.Error{Code: api.CodeDevice, Message: "the device is gone", Node: "a"}
	}
	if b.wrong.Load() {
		plaintext = make([]byte, len(plaintext))
	}
	sealed, err := b.Custodian.Encrypt(ctx, key, plaintext, additional)
	if b.lags.Load() && err == nil && sealed.Version > 1 {
		return api.EncryptResponse{}, &api.Error{Code: api.CodeNotFound, Message: "no such version"}
	}
	return sealed, err
}

// The plugin never goes back to an older version, whatever a node answers, even after a
// restart.
func TestNeverBack(t *testing.T) {
	t.Parallel()
	_, _, custodian := withKey(t)
	rotate(t, custodian)
	node, state := &behind{Custodian: custodian}, filepath.Join(t.TempDir(), "kms.json")
	a := serve(t, node, state)
	a.names("k8s/etcd@2")
	for range 2 {
		node.lags.Store(true)
		if got, err := a.call("Status"); !coded(err, "9") || !strings.Contains(err.Error(), "k8s/etcd@2 is not known to the node that responded") {
			t.Errorf("at a node that is behind: %q, %v", got, err)
		}
		if got, err := a.call("Encrypt", seed); !coded(err, "5") {
			t.Errorf("encrypted at a node that is behind: %q, %v", got, err)
		}
		node.lags.Store(false)
		a.names("k8s/etcd@2")
		a = serve(t, node, state)
	}
	node.anew.Store(true)
	if got, err := a.call("Status"); !coded(err, "9") || !strings.Contains(err.Error(), "k8s/etcd@2 has been replaced by a different key") {
		t.Errorf("after the number was given again: %q, %v", got, err)
	}
	node.anew.Store(false)

	// A version whose number cannot be stored is not used.
	if err := os.RemoveAll(filepath.Dir(state)); err != nil {
		t.Fatal(err)
	}
	rotate(t, custodian)
	if reason := a.troubled("k8s/etcd@2"); !strings.Contains(reason, "cannot start using k8s/etcd@3") {
		t.Error(reason)
	}
	a.opens(a.seal("k8s/etcd@2"), "k8s/etcd@2")
}

// While nodes or devices fail, Status still returns the version, with the reason.
func TestTrouble(t *testing.T) {
	t.Parallel()
	cluster, _, custodian := withKey(t)
	node := &behind{Custodian: custodian}
	a := serve(t, node, "")
	node.broken.Store(true)
	if _, err := a.call("Status"); !coded(err, "14") || !strings.Contains(err.Error(), "node a: the device is gone") {
		t.Errorf("broken from the beginning: %v", err)
	}
	node.broken.Store(false)
	a.names("k8s/etcd@1")
	node.broken.Store(true)
	if _, err := a.call("Encrypt", seed); !coded(err, "14") {
		t.Errorf("encrypted without a device: %v", err)
	}
	if reason := a.troubled("k8s/etcd@1"); reason != "node a: the device is gone" {
		t.Error(reason)
	}
	rotate(t, custodian)
	a.troubled("k8s/etcd@1") // version 2 has not worked yet
	node.broken.Store(false)
	node.wrong.Store(true)
	if got, err := a.call("Encrypt", seed); !coded(err, "13") {
		t.Errorf("a ciphertext that does not decrypt was returned: %q, %v", got, err)
	}
	node.wrong.Store(false)
	a.names("k8s/etcd@2")

	cluster.Members[0].Crash()
	a.troubled("k8s/etcd@2")
	if _, err := a.call("Encrypt", seed); !coded(err, "14") && !coded(err, "4") {
		t.Errorf("encrypted without a node: %v", err)
	}
	cluster.Members[0].Start()
	cluster.Eventually("the status is good again", func() bool {
		got, err := a.call("Status")
		return err == nil && got[1] == "ok"
	})
}

// Each bad request gets the right gRPC status.
func TestRefusals(t *testing.T) {
	t.Parallel()
	_, _, custodian := withKey(t)
	a := serve(t, custodian, "")
	sealed := a.seal("k8s/etcd@1")
	for name, c := range map[string]struct {
		code, text string
		values     []string
	}{
		"another key":       {"3", "k8s/other@1", []string{sealed, "", "k8s/other@1"}},
		"no version":        {"3", "k8s/etcd", []string{sealed, "", "k8s/etcd"}},
		"no key":            {"3", "", []string{sealed}},
		"a missing version": {"5", "", []string{sealed, "", "k8s/etcd@7"}},
		"changed":           {"3", "", []string{sealed[:59] + string(sealed[59]^1), "", "k8s/etcd@1"}},
	} {
		if got, err := a.call("Decrypt", c.values...); !coded(err, c.code) || !strings.Contains(err.Error(), c.text) {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
	if _, err := a.call("Rotate"); !coded(err, "12") {
		t.Errorf("unknown method: %v", err)
	}
	for name, c := range map[string]struct{ code, framed string }{
		"nothing":       {"3", ""},
		"half a frame":  {"3", "\x00\x00\x00"},
		"too short":     {"3", "\x00\x00\x00\x00\x05ab"},
		"two messages":  {"3", "\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"},
		"compressed":    {"12", "\x01\x00\x00\x00\x00"},
		"no protobuf":   {"3", string(frame([]byte{10, 200}))},
		"field 0":       {"3", string(frame([]byte{2, 0}))},
		"long":          {"8", string(frame(make([]byte, 64<<10+1)))},
		"unending long": {"8", "\x00\xff\xff\xff\xff" + strings.Repeat("a", 1<<20)},
	} {
		if got, err := a.send("Status", []byte(c.framed)); !coded(err, c.code) {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
	// A browser or curl gets an answer that says what this server is.
	answer, err := a.client.Get("http://localhost/healthz")
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	if text, _ := io.ReadAll(answer.Body); answer.StatusCode != http.StatusUnsupportedMediaType ||
		!strings.Contains(string(text), "Kubernetes KMS plugin") {
		t.Errorf("%s: %s", answer.Status, text)
	}
}
