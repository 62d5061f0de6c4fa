package clients

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	vaultapi "github.com/hashicorp/vault/api"
	wrapping "github.com/openbao/go-kms-wrapping/v2"
	"github.com/openbao/go-kms-wrapping/wrappers/transit/v2"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/vault"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// transitAgent serves a cluster's keys through Transit's API: on a unix socket without a token,
// and on loopback with one.
type transitAgent struct{ socket, address, token string }

func serveTransit(t *testing.T) transitAgent {
	custodian := agent.FromClient(nodetest.Start(t, 1).Client())
	a := transitAgent{socket: filepath.Join(t.TempDir(), "vault"), token: "a token"}
	local, err := net.Listen("unix", a.socket)
	if err != nil {
		t.Fatal(err)
	}
	loopback, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	a.address = "http://" + loopback.Addr().String()
	for listener, token := range map[net.Listener]string{local: "", loopback: a.token} {
		server := &http.Server{Handler: vault.New(vault.Config{Custodian: custodian, Token: token})}
		go server.Serve(listener)
		t.Cleanup(func() { server.Close() })
	}
	return a
}

// client returns Vault's own client.
func (a transitAgent) client(t *testing.T, address, token string) *vaultapi.Client {
	config := vaultapi.DefaultConfig()
	config.Address = address
	c, err := vaultapi.NewClient(config)
	if err != nil {
		t.Fatal(err)
	}
	c.SetToken(token)
	return c
}

func TestVaultAPI(t *testing.T) {
	a := serveTransit(t)
	for name, c := range map[string]*vaultapi.Client{"socket": a.client(t, "unix://"+a.socket, ""), "loopback": a.client(t, a.address, a.token)} {
		logical := c.Logical()
		if _, err := logical.Write("db/keys/"+name, map[string]any{"type": "aes256-gcm96"}); err != nil {
			t.Fatal(err)
		}
		made, err := logical.Write("db/encrypt/"+name, map[string]any{"plaintext": "c2VjcmV0"})
		if err != nil {
			t.Fatal(err)
		}
		back, err := logical.Write("db/decrypt/"+name, map[string]any{"ciphertext": made.Data["ciphertext"]})
		if err != nil || back.Data["plaintext"] != "c2VjcmV0" {
			t.Errorf("%s: %v, %v", name, back, err)
		}
		if listed, err := logical.List("db/keys"); err != nil || !strings.Contains(fmt.Sprint(listed.Data["keys"]), name) {
			t.Errorf("%s: %v, %v", name, listed, err)
		}
		if none, err := logical.Read("db/keys/none"); none != nil || err != nil {
			t.Errorf("%s: a key that is not there: %v, %v", name, none, err)
		}
		if _, err := logical.Write("db/keys/"+name+"/config", map[string]any{"deletion_allowed": true}); err != nil {
			t.Error(err)
		}
		if deleted, err := logical.Delete("db/keys/" + name); err != nil || len(deleted.Warnings) != 1 {
			t.Errorf("%s: %v, %v", name, deleted, err)
		}
		if health, err := c.Sys().Health(); err != nil || health.Sealed {
			t.Errorf("%s: %v, %v", name, health, err)
		}
		if own, err := c.Auth().Token().LookupSelf(); err != nil || own.Data["id"] == "" {
			t.Errorf("%s: %v, %v", name, own, err)
		}
	}
	if _, err := a.client(t, a.address, "another").Logical().Read("db/keys/none"); err == nil || !strings.Contains(err.Error(), "permission denied") {
		t.Errorf("with another token: %v", err)
	}
}

// The calls of version 5 of Terraform's provider for a vault_transit_secret_backend_key, in
// their order. The provider itself is not available as a module.
func TestTerraformCalls(t *testing.T) {
	a := serveTransit(t)
	c := a.client(t, a.address, a.token)
	logical := c.Logical()
	if own, err := c.Auth().Token().LookupSelf(); err != nil || own == nil {
		t.Fatal(own, err)
	}
	child, err := c.Auth().Token().Create(&vaultapi.TokenCreateRequest{DisplayName: "terraform", TTL: "20m", ExplicitMaxTTL: "20m"})
	if err != nil {
		t.Fatal(err)
	}
	c.SetToken(child.Auth.ClientToken)
	if status, err := c.Sys().SealStatus(); err != nil || !strings.HasPrefix(status.Version, "1.") {
		t.Errorf("seal status: %v, %v", status, err)
	}
	write := func(path string, data map[string]any) {
		t.Helper()
		if _, err := logical.Write(path, data); err != nil {
			t.Fatal(err)
		}
	}
	config := map[string]any{
		"min_decryption_version": 1, "min_encryption_version": 0, "deletion_allowed": false, "exportable": false,
		"allow_plaintext_backup": false, "auto_rotate_period": 0,
	}
	write("db/keys/tables", map[string]any{"convergent_encryption": false, "derived": false, "type": "aes256-gcm96", "auto_rotate_period": 0, "key_size": 0})
	write("db/keys/tables/config", config)
	config["deletion_allowed"] = true
	write("db/keys/tables/config", config)
	found, err := logical.Read("db/keys/tables")
	if err != nil {
		t.Fatal(err)
	}
	for _, field := range []string{"latest_version", "min_available_version", "min_decryption_version", "min_encryption_version", "auto_rotate_period"} {
		if _, ok := found.Data[field].(json.Number); !ok {
			t.Errorf("%s: want a number, not %v", field, found.Data[field])
		}
	}
	for field, wanted := range config { // otherwise the next plan would show a change
		if fmt.Sprint(found.Data[field]) != fmt.Sprint(wanted) {
			t.Errorf("%s: %v, want %v", field, found.Data[field], wanted)
		}
	}
	if _, err := logical.Delete("db/keys/tables"); err != nil {
		t.Error(err)
	}
	if found, err := logical.Read("db/keys/tables"); found != nil || err != nil {
		t.Errorf("after its deletion: %v, %v", found, err)
	}
}

// The code with which OpenBao opens its seal at the start.
func TestTransitSeal(t *testing.T) {
	ctx := t.Context()
	a := serveTransit(t)
	if _, err := a.client(t, "unix://"+a.socket, "").Logical().Write("seals/keys/bao", nil); err != nil {
		t.Fatal(err)
	}
	var sealed *wrapping.BlobInfo
	for _, config := range []map[string]string{{"address": "unix://" + a.socket}, {"address": a.address, "token": a.token}} {
		config["mount_path"], config["key_name"] = "seals/", "bao"
		w := transit.NewWrapper()
		if _, err := w.SetConfig(ctx, wrapping.WithConfigMap(config)); err != nil {
			t.Fatal(err)
		}
		if sealed == nil {
			var err error
			if sealed, err = w.Encrypt(ctx, []byte("root key")); err != nil {
				t.Fatal(err)
			}
		}
		if back, err := w.Decrypt(ctx, sealed); err != nil || string(back) != "root key" {
			t.Errorf("%s: %q, %v", config["address"], back, err)
		}
		if err := w.Finalize(ctx); err != nil {
			t.Error(err)
		}
	}
}

// run runs a program in a folder of its own, with these environment variables.
func run(t *testing.T, dir string, environment []string, program string, args ...string) string {
	t.Helper()
	c := exec.CommandContext(t.Context(), program, args...)
	c.Dir, c.Env = dir, append([]string{"PATH=" + os.Getenv("PATH"), "HOME=" + dir}, environment...)
	out, err := c.CombinedOutput()
	if err != nil {
		t.Fatalf("%s %v: %v\n%s", program, args, err, out)
	}
	return string(out)
}

func write(t *testing.T, dir, name, content string) {
	if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestSOPS(t *testing.T) {
	a := serveTransit(t)
	if _, err := a.client(t, "unix://"+a.socket, "").Logical().Write("db/keys/sops", nil); err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	write(t, dir, "secrets.yaml", "password: hunter2\n")
	environment := []string{"VAULT_AGENT_ADDR=unix://" + a.socket}
	run(t, dir, environment, "sops", "encrypt", "--in-place", "--hc-vault-transit", "https://keys.example/v1/db/keys/sops", "secrets.yaml")
	if content, _ := os.ReadFile(filepath.Join(dir, "secrets.yaml")); strings.Contains(string(content), "hunter2") ||
		!strings.Contains(string(content), "vault:v1:") {
		t.Errorf("encrypted: %s", content)
	}
	if got := run(t, dir, environment, "sops", "decrypt", "secrets.yaml"); got != "password: hunter2\n" {
		t.Errorf("decrypted: %q", got)
	}
}

func TestCosign(t *testing.T) {
	a := serveTransit(t)
	dir := t.TempDir()
	write(t, dir, "release.tar", "content")
	environment := []string{"VAULT_ADDR=unix://" + a.socket, "VAULT_TOKEN=none", "TRANSIT_SECRET_ENGINE_PATH=db"}
	run(t, dir, environment, "cosign", "generate-key-pair", "--kms", "hashivault://release")
	if public, err := os.ReadFile(filepath.Join(dir, "cosign.pub")); err != nil || !strings.Contains(string(public), "BEGIN PUBLIC KEY") {
		t.Errorf("cosign.pub: %q, %v", public, err)
	}
	run(t, dir, environment, "cosign", "sign-blob", "--key", "hashivault://release",
		"--tlog-upload=false", "--use-signing-config=false", "--bundle", "release.json", "--yes", "release.tar")
	for _, key := range []string{"hashivault://release", "cosign.pub"} {
		run(t, dir, environment, "cosign", "verify-blob", "--key", key, "--insecure-ignore-tlog", "--bundle", "release.json", "release.tar")
	}
}
