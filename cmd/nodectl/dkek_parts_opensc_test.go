//go:build pkcs11 && linux

package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// zeroFirst is a card whose first random byte is zero. It keeps its random bytes.
type zeroFirst struct {
	applet.Chip
	random []byte
}

func (z *zeroFirst) Transmit(command []byte) []byte {
	answer := z.Chip.Transmit(command)
	if data, ok := bytes.CutSuffix(answer, []byte{0x90, 0}); ok && len(command) > 1 && command[1] == 0x84 {
		if z.random == nil {
			data[0] = 0
		}
		z.random = append(z.random, data...)
	}
	return answer
}

// sc-hsm-tool divides the password of a share file among three custodians, and two of them import
// the file. The password begins with a zero byte: sc-hsm-tool itself cannot open such a file.
func TestImportByCustodiansOfOpenSC(t *testing.T) {
	testtier.Slowest(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	p := proctest.StartNodes(t, 1)
	p.Init(p.Nodes[0])
	p.AwaitVoters()

	rig, card := proctest.ReaderAndCard(t)
	chip := &zeroFirst{Chip: card}
	pull, err := rig.Plug(context.Background(), 0, chip)
	if err != nil {
		t.Fatal(err)
	}
	file := p.Path("share.pbe")
	tool := exec.Command("sc-hsm-tool", "--create-dkek-share", file, "--pwd-shares-threshold", "2", "--pwd-shares-total", "3")
	tool.Stdin = strings.NewReader(strings.Repeat("\n", 7)) // one before the parts, and two for each
	shown, err := tool.CombinedOutput()
	pull()
	if err != nil {
		t.Fatalf("sc-hsm-tool: %v\n%s", err, shown)
	}
	args := []string{"dkek", "enter", file, "--password-parts", "2"}
	for _, custodian := range []int{3, 1} {
		_, part, found := strings.Cut(string(shown), fmt.Sprintf("Share %d of 3\n", custodian))
		part, _, ended := strings.Cut(part, "Please note")
		if !found || !ended {
			t.Fatalf("no part of custodian %d:\n%s", custodian, shown)
		}
		path := p.Path(fmt.Sprint("part-", custodian))
		if err := os.WriteFile(path, []byte(part), 0o600); err != nil {
			t.Fatal(err)
		}
		args = append(args, "--password-source", "file:"+path)
	}

	share := secret.Take(chip.random[len(chip.random)-dkek.Size:]) // what sc-hsm-tool asked for last
	kcv := dkek.KCVOf(share).String()
	p.Route(nil, "import", "--at", "node-1", "--kcv", kcv, "--reason", "existing cards")
	code, out, said := p.Try(p.Nodes[0], args...)
	if code != 0 || out != "KCV  "+kcv+"\n" {
		t.Errorf("exit %d\n%s%s", code, out, said)
	}
}
