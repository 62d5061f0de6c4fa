package clients

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	vaultapi "github.com/hashicorp/vault/api"
	wrapping "github.com/openbao/go-kms-wrapping/v2"
	"github.com/openbao/go-kms-wrapping/wrappers/transit/v2"
)

func TestVaultAPI(t *testing.T) { atEachServer(t, testVaultAPI) }

func testVaultAPI(t *testing.T, s transitServer) {
	name, c := s.kind, s.client(t)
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
	if s.kind == agentSocket { // it needs no token
		return
	}
	c.SetToken("another")
	if _, err := c.Logical().Read("db/keys/none"); err == nil || !strings.Contains(err.Error(), "permission denied") {
		t.Errorf("with another token: %v", err)
	}
}

// The calls of version 5 of Terraform's provider for a vault_transit_secret_backend_key, in
// their order. The provider itself is not available as a module.
func TestTerraformCalls(t *testing.T) { atEachServer(t, testTerraformCalls) }

func testTerraformCalls(t *testing.T, s transitServer) {
	c := s.client(t)
	logical := c.Logical()
	if own, err := c.Auth().Token().LookupSelf(); err != nil || own == nil {
		t.Fatal(own, err)
	}
	child, err := c.Auth().Token().Create(&vaultapi.TokenCreateRequest{DisplayName: "terraform", TTL: "20m", ExplicitMaxTTL: "20m"})
	if s.kind != nodePort {
		check(t, err)
		c.SetToken(child.Auth.ClientToken)
	} else if err == nil || !strings.Contains(err.Error(), "skip_child_token") {
		t.Errorf("a child token at a node: %v", err)
	}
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
func TestTransitSeal(t *testing.T) { atEachServer(t, testTransitSeal) }

func testTransitSeal(t *testing.T, s transitServer) {
	ctx := t.Context()
	if _, err := s.client(t).Logical().Write("seals/keys/bao", nil); err != nil {
		t.Fatal(err)
	}
	var sealed *wrapping.BlobInfo
	config := map[string]string{
		"address": s.address, "token": s.token, "tls_ca_cert": s.caFile, "mount_path": "seals/", "key_name": "bao",
	}
	for range 2 { // starts of the server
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

func TestSOPS(t *testing.T) { atEachServer(t, testSOPS) }

func testSOPS(t *testing.T, s transitServer) {
	if _, err := s.client(t).Logical().Write("db/keys/sops", nil); err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	write(t, dir, "secrets.yaml", "password: hunter2\n")
	environment, address := s.environment(), s.address
	if s.kind == agentSocket {
		environment, address = []string{"VAULT_AGENT_ADDR=" + s.address}, "https://keys.example"
	}
	run(t, dir, environment, "sops", "encrypt", "--in-place", "--hc-vault-transit", address+"/v1/db/keys/sops", "secrets.yaml")
	if content, _ := os.ReadFile(filepath.Join(dir, "secrets.yaml")); strings.Contains(string(content), "hunter2") ||
		!strings.Contains(string(content), "vault:v1:") {
		t.Errorf("encrypted: %s", content)
	}
	if got := run(t, dir, environment, "sops", "decrypt", "secrets.yaml"); got != "password: hunter2\n" {
		t.Errorf("decrypted: %q", got)
	}
}

func TestCosign(t *testing.T) { atEachServer(t, testCosign) }

func testCosign(t *testing.T, s transitServer) {
	dir := t.TempDir()
	write(t, dir, "release.tar", "content")
	environment := append(s.environment(), "TRANSIT_SECRET_ENGINE_PATH=db")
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
