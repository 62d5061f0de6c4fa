//go:build pkcs11 && linux

package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// One cluster has software devices and a SoftHSM2 token. Each kind restores the other's keys,
// shares are proven in both, and a wiped token gets all keys back.
func TestMixedDevices(t *testing.T) {
	t.Parallel()
	program, err := exec.LookPath(realCommand)
	if err != nil {
		t.Fatal(err)
	}
	d := proctest.StartDev(t, program, filepath.Join(t.TempDir(), "d"), "--device", "soft,pkcs11")
	address := func(node string) string {
		content, err := os.ReadFile(d.Path(node + "/config.yaml"))
		if err != nil {
			t.Fatal(err)
		}
		_, after, _ := strings.Cut(string(content), "listen: ")
		address, _, _ := strings.Cut(after, "\n")
		return address
	}
	holdsAll := func() bool {
		for line := range strings.Lines(d.Must("device", "list")) {
			if strings.HasPrefix(line, "node-") && !strings.Contains(line, " 4 of 4 ") {
				return false
			}
		}
		return true
	}
	message := d.Path("message")
	if err := os.WriteFile(message, []byte("a message"), 0o600); err != nil {
		t.Fatal(err)
	}
	signs := func(why string) {
		t.Helper()
		for _, key := range []string{"node-1/ec", "node-1/rsa", "node-2/ec", "node-2/rsa"} {
			for _, at := range []string{"node-1", "node-2", "node-3"} {
				d.Must("--addr", address(at), "key", "sign", key, "--in", message, "--out", d.Path("signature"))
				if out := d.Must("key", "verify", key, "--in", message, "--sig", d.Path("signature")); !strings.Contains(out, "valid") {
					t.Errorf("%s: %s at %s: %s", why, key, at, out)
				}
			}
		}
	}
	for _, node := range []string{"node-1", "node-2"} {
		d.Must("--addr", address(node), "key", "create", node+"/ec", "--type", "ecdsa-p256", "--copies", "3")
		d.Must("--addr", address(node), "key", "create", node+"/rsa", "--type", "rsa-2048")
	}
	d.Eventually("every device holds every key", holdsAll)
	signs("as they were made")

	if out, code := d.Nodectl("device", "info", "--config", d.Path("node-2/config.yaml")); code != 1 || !strings.Contains(out, "in use by another process") {
		t.Errorf("the token of a running node: exit %d: %s", code, out)
	}
	d.Must("cluster", "change", "--reshare", "--yes", "--dir", t.TempDir(), "--reason", "as a schedule has it")
	d.Must("device", "wipe", "--node", "node-2", "--yes")
	d.Must("device", "replace", "--node", "node-2", "--reason", "its token was wiped", "--wait")
	d.Eventually("the token has every key again", holdsAll)
	signs("after the token was wiped")

	tokens := d.Path("softhsm/tokens")
	if err := os.Rename(tokens, tokens+".away"); err != nil {
		t.Fatal(err)
	}
	d.Eventually("the diagnosis misses the token", func() bool {
		out, code := d.Nodectl("cluster", "diagnose")
		return code == 1 && strings.Contains(out, "broken   node-2  device") && strings.Contains(out, " is gone") &&
			strings.Contains(out, "nodectl device replace --node node-2")
	})
	if err := os.Rename(tokens+".away", tokens); err != nil {
		t.Fatal(err)
	}
	d.Eventually("it finds nothing broken once the token is back", func() bool {
		_, code := d.Nodectl("cluster", "diagnose")
		return code == 0
	})
	if code := d.Interrupt(); code != 0 {
		t.Errorf("dev ended with %d", code)
	}
}
