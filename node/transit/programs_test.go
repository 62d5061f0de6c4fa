package transit_test

import (
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

// Debian's hvac can use the agent. It speaks only TCP.
func TestHVAC(t *testing.T) {
	testtier.Files(t, "/usr/bin/python3", "/usr/lib/python3/dist-packages/hvac/__init__.py")
	t.Parallel()
	custodian := custodian.FromClient(nodetest.Start(t, 1).Client())
	server := httptest.NewServer(transit.New(transit.Config{Custodian: custodian, Token: "hvs.secret"}))
	defer server.Close()
	c := exec.CommandContext(t.Context(), "/usr/bin/python3", "testdata/hvac_client.py")
	c.Env = []string{"VAULT_ADDR=" + server.URL, "VAULT_TOKEN=hvs.secret"}
	if out, err := c.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// curl can use the agent on a unix socket, without a token or a header, and with the
// Content-Type of a form.
func TestCurl(t *testing.T) {
	testtier.Programs(t, "curl")
	t.Parallel()
	s := serve(t)
	socket := filepath.Join(t.TempDir(), "vault")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: s}
	go server.Serve(listener)
	defer server.Close()
	curl := func(args ...string) string {
		t.Helper()
		out, err := exec.CommandContext(t.Context(), "curl",
			append([]string{"--silent", "--show-error", "--fail-with-body", "--unix-socket", socket}, args...)...).CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %v\n%s", args, err, out)
		}
		return string(out)
	}
	curl("-X", "POST", "http://localhost/v1/db/keys/app")
	var made struct{ Data struct{ Ciphertext string } }
	if err := json.Unmarshal([]byte(curl("-d", `{"plaintext": "c2VjcmV0"}`, "http://localhost/v1/db/encrypt/app")), &made); err != nil {
		t.Fatal(err)
	}
	if back := curl("-d", object("ciphertext", made.Data.Ciphertext), "http://localhost/v1/db/decrypt/app"); !strings.Contains(back, `"plaintext":"c2VjcmV0"`) {
		t.Errorf("decrypted: %s", back)
	}
	if listed := curl("-X", "LIST", "http://localhost/v1/db/keys"); !strings.Contains(listed, `"keys":["app"]`) {
		t.Errorf("keys: %s", listed)
	}
}
