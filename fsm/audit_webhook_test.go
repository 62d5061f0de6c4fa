package fsm_test

import (
	"bufio"
	"bytes"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
)

// The receiver docs/examples/call-approvers.py gets all records of a cluster, twice.
func TestTheManualsReceiverCallsApprovers(t *testing.T) {
	testtier.Programs(t, "python3")
	l := ready(t, 1) // its ceremonies expired years ago
	l.createKey("release")
	l.signedBy(l.ruleChange("release", 1, l.bob), l.alice)
	l.now = time.Now().UnixMilli()
	use := l.useOf("release", fsm.ActionSign, 0, digestOf(1))
	use.Reason = `"2.0" can_approve=eve: $(true)`
	l.signedBy(use)
	var body []byte
	for r := range l.machine.State().Audit(0) {
		record := auditlog.FromChange(cluster, r)
		body = append(append(body, record.MarshalLine()...), '\n')
	}

	dir := t.TempDir()
	for name, content := range map[string]string{"token": "secret\n", "call": `#!/bin/sh` + "\n" + `{ echo "to $1"; cat; } >>"$0.log"`} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	receiver := exec.CommandContext(t.Context(), "python3", "../docs/examples/call-approvers.py", "0", dir+"/token", dir+"/call")
	out, _ := receiver.StdoutPipe()
	if err := receiver.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { receiver.Wait() })
	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	post := func(token string, body []byte, want int) {
		request, _ := http.NewRequest(http.MethodPost, "http://"+strings.Fields(line)[2], bytes.NewReader(body))
		request.Header.Set("Authorization", "Bearer "+token)
		answer, err := http.DefaultClient.Do(request)
		if err != nil || answer.StatusCode != want {
			t.Fatalf("with the token %s: %v, %v", token, answer, err)
		}
		answer.Body.Close()
	}
	post("other", nil, http.StatusUnauthorized)
	post("secret", body, http.StatusNoContent)
	post("secret", body, http.StatusNoContent)
	want := "to bob\nnodectl approve " + use.Ceremony.String() + "\nceremony_kind: key-use\nasker: " + l.alice.named() +
		"\nkey: release\nuse: sign\nexpires: " + auditlog.FormatTime(time.UnixMilli(use.Expires)) + "\nreason: " + use.Reason + "\n"
	if got, _ := os.ReadFile(dir + "/call.log"); string(got) != want {
		t.Errorf("the calls are\n%s\nwant\n%s", got, want)
	}
}
