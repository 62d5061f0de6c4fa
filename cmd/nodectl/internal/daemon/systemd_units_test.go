package daemon_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// systemd accepts the example units, and rates them as well confined. A node is not restarted
// if that would change nothing. After exit code 2 it must be restarted: that is the code of a
// wrong configuration, but also of a Go program that panics.
func TestExampleUnits(t *testing.T) {
	testtier.Programs(t, "systemd-analyze")
	t.Parallel()
	program, err := os.Executable() // stands for the program, which is not installed here
	if err != nil {
		t.Fatal(err)
	}
	folder := t.TempDir()
	for _, name := range []string{"keycustodian.service", "keycustodian-agent.service", "keycustodian-agent.socket", "keycustodian-backup.service"} {
		content, err := os.ReadFile("../../../../docs/examples/" + name)
		if err != nil {
			t.Fatal(err)
		}
		if want := fmt.Sprintf("\nRestartPreventExitStatus=%d\n", api.ExitFinal); name == "keycustodian.service" && !strings.Contains(string(content), want) {
			t.Errorf("the unit has no %q", want)
		}
		if strings.HasSuffix(name, ".service") && !strings.Contains(string(content), "\nMemorySwapMax=0\n") {
			t.Errorf("%s allows swapping", name)
		}
		if err := os.WriteFile(filepath.Join(folder, name), []byte(strings.ReplaceAll(string(content), "/usr/local/bin/nodectl", program)), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	for _, service := range []string{"keycustodian.service", "keycustodian-agent.service", "keycustodian-backup.service"} {
		unit := filepath.Join(folder, service)
		// 20 means an exposure of 2.0 out of 10
		for _, args := range [][]string{{"verify", unit}, {"security", "--offline=true", "--threshold=20", "--no-pager", unit}} {
			out, err := exec.Command("systemd-analyze", args...).CombinedOutput()
			if err != nil || args[0] == "verify" && strings.Contains(string(out), "keycustodian") {
				t.Errorf("systemd-analyze %s: %v\n%s", args[0], err, out)
			}
		}
	}
}
