package clients

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	vaultapi "github.com/hashicorp/vault/api"
)

func openBao(t *testing.T) string {
	program := os.Getenv("KEYCUSTODIAN_OPENBAO")
	if program == "" {
		t.Fatal("set KEYCUSTODIAN_OPENBAO to the path of bao")
	}
	return program
}

func TestOpenBaoCommands(t *testing.T) { atEachServer(t, testOpenBaoCommands) }

func testOpenBaoCommands(t *testing.T, s transitServer) {
	dir := t.TempDir()
	bao := func(command, want string) string {
		t.Helper()
		out := run(t, dir, s.environment(), openBao(t), strings.Fields(command)...)
		if !strings.Contains(out, want) {
			t.Fatalf("bao %s: no %q in\n%s", command, want, out)
		}
		return out
	}
	bao("status -format=json", `"sealed": false`)
	bao("token lookup", "ttl")
	bao("secrets enable -path=db transit", "Success")
	bao("secrets list", "db/")
	bao("write -f db/keys/tables", "aes256-gcm96")
	ciphertext := bao("write -field=ciphertext db/encrypt/tables plaintext=c2VjcmV0", "vault:v1:")
	bao("write -f -field=latest_version db/keys/tables/rotate", "2")
	ciphertext = bao("write -field=ciphertext db/rewrap/tables ciphertext="+ciphertext, "vault:v2:")
	bao("write -field=plaintext db/decrypt/tables ciphertext="+ciphertext, "c2VjcmV0")
	bao("write db/keys/release type=ed25519", "ed25519")
	signature := bao("write -field=signature db/sign/release input=YQ==", "vault:v1:")
	bao("write -field=valid db/verify/release input=YQ== signature="+signature, "true")
	bao("write -field=valid db/verify/release input=Yg== signature="+signature, "false")
	bao("list db/keys", "release\ntables")
	if s.kind == nodePort {
		write(t, dir, "token", s.token)
		bao("write auth/approle/login role_id=app secret_id=@token", "token_duration")
		bao("login token=@token", "Success")
	}
}

// An OpenBao server unseals itself after it was killed, also when the seal's key has been rotated meanwhile.
func TestAutoUnseal(t *testing.T) { atEachServer(t, testAutoUnseal) }

func testAutoUnseal(t *testing.T, s transitServer) {
	dir, keys := t.TempDir(), s.client(t).Logical()
	_, err := keys.Write("seals/keys/bao", nil)
	check(t, err)
	socket := filepath.Join(dir, "bao")
	write(t, dir, "bao.hcl", fmt.Sprintf(`
storage "file" { path = "data" }
listener "unix" { address = %q }
seal "transit" {
  address     = %q
  token       = %q
  tls_ca_cert = %q
  mount_path  = "seals/"
  key_name    = "bao"
}`, socket, s.address, s.token, s.caFile))
	bao := transitServer{address: "unix://" + socket}.client(t)

	await, kill := startOpenBao(t, dir)
	await("server started")
	made, err := bao.Sys().Init(&vaultapi.InitRequest{RecoveryShares: 1, RecoveryThreshold: 1})
	check(t, err)
	await("unsealed with stored key")
	bao.SetToken(made.RootToken)
	_, err = bao.Logical().Write("cubbyhole/note", map[string]any{"text": "kept"})
	check(t, err)
	kill()

	_, err = keys.Write("seals/keys/bao/rotate", nil)
	check(t, err)
	await, _ = startOpenBao(t, dir)
	await("unsealed with stored key")
	if note, err := bao.Logical().Read("cubbyhole/note"); err != nil || note == nil || note.Data["text"] != "kept" {
		t.Errorf("after the restart: %v, %v", note, err)
	}
}

// startOpenBao runs a server for at most five minutes. await reads its log up to a text.
func startOpenBao(t *testing.T, dir string) (await func(text string), kill func()) {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	server := exec.CommandContext(ctx, openBao(t), "server", "-config", "bao.hcl")
	kill = func() { cancel(); server.Wait() }
	t.Cleanup(kill)
	out, err := server.StdoutPipe()
	check(t, err)
	server.Dir, server.Env, server.Stderr = dir, []string{"HOME=" + dir}, server.Stdout
	check(t, server.Start())
	lines := bufio.NewScanner(out)
	return func(text string) {
		t.Helper()
		for lines.Scan() {
			if t.Log(lines.Text()); strings.Contains(lines.Text(), text) {
				return
			}
		}
		t.Fatalf("OpenBao has ended before %q", text)
	}, kill
}
