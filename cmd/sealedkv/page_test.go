package main

import (
	"context"
	"fmt"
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
	blocks := exampleBlocks(t)
	script := aroundPage + blocks[0] + "started\n" + blocks[1] + blocks[2]
	for _, name := range []string{"c", "a", "b"} {
		script += regexp.MustCompile(`\bc\b`).ReplaceAllString(blocks[3]+"started\n"+blocks[4], name)
	}
	runScript(t, script, 3)
}

// asOperators runs Alice's and Bob's commands at the same time, each in their own directory.
const asOperators = `as() { (cd $1; export NODECTL_KEY=$1.pem; shift; "$@"); }
Alice() { as alice "$@" & alice=$!; }
Bob() { as bob "$@"; wait $alice; }
`

// beforeTheLoss sets up a cluster with an escrow. Its only cluster backup is older than the key.
const beforeTheLoss = `for p in alice bob; do mkdir $p; as $p nodectl person new $p --no-passphrase; done
cp alice/alice.person bob/bob.person .; cp alice.person bob; cp bob.person alice
%s
Alice nodectl cluster setup $(cat codes) alice.person bob.person --yes
Bob nodectl cluster setup $(cat codes) alice.person bob.person --yes
cd alice
%s
curl -fL --retry 5 -o ../database.backup http://127.0.0.1:7200/backup
cd ..; cp database.backup alice; cp database.backup bob
kill -9 $(cat ?.pid); wait; rm -r a b c ?.seal
`

// afterTheRepair checks that the former cluster's backup is refused, and that the new cluster accepts changes.
const afterTheRepair = `test $(curl -L -o refusal -w '%{http_code}' -T database.backup http://127.0.0.1:7200/backup) = 409
as alice nodectl key rotate sealedkv
curl -fL --retry 5 -X POST http://127.0.0.1:7200/rewrap
`

func TestATotalLossIsRepairedAsPrinted(t *testing.T) {
	testtier.Programs(t, "bash", "curl")
	t.Parallel()
	example := exampleBlocks(t)
	steps := pageBlocks(t, "repair/repair-host.md", "## If the nodes are lost too", 6)
	steps[0] += "started\n"
	steps[3] = strings.ReplaceAll(steps[3], "--send-share", "--send-share --yes")
	repair := strings.ReplaceAll(strings.Join(steps, ""), "\\\n", "")
	repair = regexp.MustCompile(`(?m)^(.*)# (Alice|Bob)$`).ReplaceAllString(repair, "$2 $1")
	setUp := example[0] + "started\n" + fmt.Sprintf(beforeTheLoss, steps[1], example[2])
	runScript(t, aroundPage+asOperators+setUp+repair+afterTheRepair, 1)
}

func exampleBlocks(t *testing.T) []string {
	return pageBlocks(t, "integration/embedding.md", "## Try the example", 5)
}

// pageBlocks returns the blocks of commands in a section of the manual.
func pageBlocks(t *testing.T, path, heading string, want int) []string {
	t.Helper()
	page, err := os.ReadFile("../../docs/" + path)
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), heading+"\n")
	section, _, _ = strings.Cut(section, "\n#")
	blocks := regexp.MustCompile(`(?m)(^    .*\n)+`).FindAllString(section, -1)
	if len(blocks) != want {
		t.Fatalf("%s has %d blocks, want %d", heading, len(blocks), want)
	}
	return blocks
}

// runScript runs commands of the manual, which must print the example's value as often as reads specifies.
func runScript(t *testing.T, script string, reads int) {
	t.Helper()
	if err := buildNodectl(); err != nil {
		t.Fatal(err)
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
	if t.Logf("%s", out); err != nil || strings.Count(string(out), "hello") != reads {
		logged, _ := os.ReadFile(shell.Dir + "/D/processes.log")
		t.Fatalf("%v\n%s", err, logged)
	}
}
