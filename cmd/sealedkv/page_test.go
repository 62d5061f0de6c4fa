package main

import (
	"context"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// aroundPage comes before the commands of the page. The processes end when descriptor 3 does: see TestMain.
const aroundPage = `go() { :; }
sealedkv() { exec "$SEALEDKV" "$@" <&3 >>processes.log 2>&1; }
started() { for n in a b c; do until [ -S $n/custodian/socket ]; do sleep 0.1; done; done; }
curl() { command curl -sS --noproxy '*' "$@"; }
`

// Each process is replaced in turn, so that in the end none has a disk or device from the time of the value.
func TestTheExampleRunsAsPrinted(t *testing.T) {
	testtier.Programs(t, "bash", "curl")
	t.Parallel()
	page, err := os.ReadFile("../../docs/integration/embedding.md")
	if err != nil {
		t.Fatal(err)
	}
	section := regexp.MustCompile(`(?s)### Try the example\n.*?\n#`).FindString(string(page))
	blocks := regexp.MustCompile(`(?m)(^    .*\n)+`).FindAllString(section, -1)
	if err := buildNodectl(); err != nil || len(blocks) != 5 {
		t.Fatalf("%d blocks: %v", len(blocks), err)
	}
	script := aroundPage + blocks[0] + "started\n" + blocks[1] + blocks[2]
	for _, name := range []string{"c", "a", "b"} {
		script += regexp.MustCompile(`\bc\b`).ReplaceAllString(blocks[3]+"started\n"+blocks[4], name)
	}
	script = strings.ReplaceAll(script, "127.0.0.", newNetwork()) + "kill $(cat ?.pid); wait"

	alive, end, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer alive.Close()
	defer end.Close()
	ctx, cancel := context.WithTimeout(t.Context(), settleTime)
	defer cancel()
	shell := exec.CommandContext(ctx, "bash", "-ec", script)
	shell.Dir, shell.ExtraFiles, shell.WaitDelay = t.TempDir(), []*os.File{alive}, time.Second
	self, _ := os.Executable()
	shell.Env = []string{
		"PATH=" + programFolder + ":" + os.Getenv("PATH"), "HOME=" + shell.Dir, "SEALEDKV=" + self, childSetting + "=sealed",
	}
	out, err := shell.CombinedOutput()
	if t.Logf("%s", out); err != nil || strings.Count(string(out), "hello") != 3 {
		logged, _ := os.ReadFile(shell.Dir + "/D/processes.log")
		t.Fatalf("%v\n%s", err, logged)
	}
}
