// Package kubernetes_test lets kube-apiserver's own code encrypt and decrypt with our KMS
// plugin. It is a Go module of its own, so that the product does not depend on Kubernetes: make
// clients.
package kubernetes_test

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/server/healthz"
	"k8s.io/apiserver/pkg/server/options/encryptionconfig"
	"k8s.io/apiserver/pkg/storage/value"

	"github.com/keycustodian/keycustodian/node/agent/kms"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// configuration is the one in the manual, with the path of the socket left open.
const configuration = `apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers:
      - kms: {apiVersion: v2, name: keycustodian, endpoint: "unix://%s/kms", timeout: 3s}
      - identity: {}
`

// apiserver is the part of kube-apiserver that encrypts, from its start to its end.
type apiserver struct {
	t       *testing.T
	secrets value.Transformer
	health  healthz.HealthChecker
	stop    context.CancelFunc
}

func start(t *testing.T, folder string) *apiserver {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	t.Cleanup(stop)
	loaded, err := encryptionconfig.LoadEncryptionConfig(ctx, filepath.Join(folder, "encryption.yaml"), false, t.Name())
	if err != nil {
		t.Fatal(err)
	}
	return &apiserver{t, loaded.Transformers[schema.GroupResource{Resource: "secrets"}], loaded.HealthChecks[0], stop}
}

// waitHealth waits until /healthz returns an error with this text, or none if want is empty.
// kube-apiserver asks the plugin every 20 seconds.
func (a *apiserver) waitHealth(want string) {
	a.t.Helper()
	r, err := http.NewRequestWithContext(a.t.Context(), http.MethodGet, "/healthz", nil)
	if err != nil {
		a.t.Fatal(err)
	}
	for began := time.Now(); ; time.Sleep(time.Second) {
		err := a.health.Check(r)
		if want == "" && err == nil || want != "" && err != nil && strings.Contains(err.Error(), want) {
			return
		}
		if time.Since(began) > 2*time.Minute {
			a.t.Fatalf("/healthz: %v, want %q", err, want)
		}
	}
}

// write encrypts a secret and returns what is stored in etcd.
func (a *apiserver) write() []byte {
	a.t.Helper()
	stored, err := a.secrets.TransformToStorage(a.t.Context(), []byte("password"), value.DefaultContext("a"))
	if err != nil {
		a.t.Fatal(err)
	}
	if !bytes.HasPrefix(stored, []byte("k8s:enc:kms:v2:keycustodian:")) || bytes.Contains(stored, []byte("password")) {
		a.t.Errorf("stored: %q", stored)
	}
	return stored
}

// read decrypts a stored secret. Kubernetes writes a stale one again at the next occasion.
func (a *apiserver) read(stored []byte, wantStale bool) {
	a.t.Helper()
	plain, stale, err := a.secrets.TransformFromStorage(a.t.Context(), stored, value.DefaultContext("a"))
	if err != nil || string(plain) != "password" || stale != wantStale {
		a.t.Errorf("read: %q, stale %v, %v", plain, stale, err)
	}
}

// under reports whether this version of the key encrypted the seed of a stored secret.
func under(stored []byte, keyID string) bool { return bytes.Contains(stored, []byte(keyID)) }

// serve starts the plugin, and writes the configuration of kube-apiserver.
func serve(t *testing.T, custodian custodian.Custodian, folder string) (stop func() error) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(folder, "encryption.yaml"), fmt.Appendf(nil, configuration, folder), 0o600); err != nil {
		t.Fatal(err)
	}
	plugin, err := kms.New(custodian, kms.Config{Key: "k8s/etcd", State: filepath.Join(folder, "state")})
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("unix", filepath.Join(folder, "kms"))
	if err != nil {
		t.Fatal(err)
	}
	go plugin.Serve(l)
	t.Cleanup(func() { plugin.Close() })
	return plugin.Close
}

// kube-apiserver writes and reads a secret, the key is rotated, kube-apiserver restarts, and
// the cluster goes away.
func TestAPIServer(t *testing.T) {
	t.Parallel()
	cluster := nodetest.Start(t, 1)
	custodian := custodian.FromClient(cluster.Client())
	if _, err := custodian.CreateKey(t.Context(), api.KeyCreateRequest{Name: "k8s/etcd", Type: "aes-256"}); err != nil {
		t.Fatal(err)
	}
	folder := t.TempDir()
	serve(t, custodian, folder)

	a := start(t, folder)
	a.waitHealth("")
	first := a.write()
	a.read(first, false)
	if !under(first, "k8s/etcd@1") {
		t.Errorf("stored: %q", first)
	}

	if _, err := custodian.RotateKey(t.Context(), "k8s/etcd"); err != nil {
		t.Fatal(err)
	}
	second := a.write()
	for began := time.Now(); !under(second, "k8s/etcd@2"); second = a.write() {
		if time.Since(began) > 3*time.Minute {
			t.Fatal("the new version is not taken up")
		}
		time.Sleep(time.Second)
		a.waitHealth("")
	}
	a.read(first, true)

	a.stop()
	a = start(t, folder)
	a.waitHealth("")
	a.read(first, true)
	a.read(second, false)

	cluster.Members[0].Crash()
	a.waitHealth("got unexpected healthz status: ")
	a.read(first, true)
	a.read(a.write(), false)
}

// With the manual's configuration, a balancer can leave the plugin's check out by this name.
const checkName = "kms-providers"

// The manual's procedures keep a secret readable: the first setup, a restore that has lost the key,
// and a version that is disabled before the secrets were written again.
func TestProcedures(t *testing.T) {
	t.Parallel()
	must := func(_ api.Key, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, folder, key := t.Context(), t.TempDir(), api.KeyCreateRequest{Name: "k8s/etcd", Type: "aes-256"}
	custodian := custodian.FromClient(nodetest.Start(t, 1).Client())
	must(custodian.CreateKey(ctx, key))
	stop := serve(t, custodian, folder)
	a := start(t, folder)
	a.waitHealth("")
	if a.health.Name() != checkName {
		t.Errorf("the check is called %s", a.health.Name())
	}
	a.read([]byte("password"), true) // from before the setup
	lost := a.write()

	stop()
	custodian = custodian.FromClient(nodetest.Start(t, 1).Client()) // as after a restore from before the key was made
	serve(t, custodian, folder)
	a.waitHealth("do not restart kube-apiserver")
	must(custodian.CreateKey(ctx, key))
	must(custodian.RotateKey(ctx, key.Name))
	a.waitHealth("")
	a.read(lost, true)
	saved := a.write()

	must(custodian.RotateKey(ctx, key.Name))
	must(custodian.DisableKey(ctx, "k8s/etcd@2"))
	a.read(saved, false) // the cache hides the mistake
	a.stop()
	a = start(t, folder)
	a.waitHealth("")
	for want, stored := range map[string][]byte{"restored from an older backup": lost, "nodectl key enable": saved} {
		if _, _, err := a.secrets.TransformFromStorage(ctx, stored, value.DefaultContext("a")); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("after a restart: %v, want %q", err, want)
		}
	}
	must(custodian.EnableKey(ctx, "k8s/etcd@2"))
	a.read(saved, true)
}
