package e2e

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Commands report what has not happened or what is at risk, and need no address for the local node.
func TestCommandsNameWhatIsLeftToDo(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	r := &repair{deployment: deploy(t)}
	alice, bob, a := r.at("alice"), r.at("bob"), r.at("a")

	r.says(a.run("nodectl seal check /media/usb/a.seal"), "the copy matches")
	for command, want := range map[string]string{
		"nodectl --addr 127.0.0.1:1 seal check /media/usb/a.seal": "on the node itself",
		"nodectl cluster status":                                  "specify the cluster file",
	} {
		if output, err := a.start(command).result(); err == nil || !strings.Contains(output, want) {
			t.Errorf("%s must not fall back to the local socket: %v: %s", command, err, output)
		}
	}

	output := alice.start("nodectl dkek drill").approvedBy(bob, "nodectl approve ID")
	if ids := regexp.MustCompile(`[0-9a-f]{32}`).FindAllString(output, -1); len(ids) != 2 {
		t.Errorf("want the ID in one message and as the result: %s", output)
	}
	r.says(alice.run("nodectl dkek drill --no-wait"), "nothing has changed yet")

	a.run("systemctl stop keycustodian; rm -r /var/backups/keycustodian; systemctl start keycustodian")
	a.repeat("ls /var/backups/keycustodian", `\.backup`)
	if log, err := os.ReadFile(a.node.LogFile()); err != nil || !strings.Contains(string(log), "created the backup directory") {
		t.Errorf("the node did not warn of the missing directory: %v: %s", err, log)
	}
}
