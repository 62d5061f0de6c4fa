package integration_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
)

// Only device init makes a software device. All other commands say that there is none, and leave
// no file behind.
func TestNoDeviceIsMadeByLooking(t *testing.T) {
	w := newWard(t)
	folder := t.TempDir()
	for _, uri := range []string{"soft:" + folder, "soft:" + folder + "/typo", "soft:" + folder + "/typo?seal-source=" + w.source("so")} {
		for _, command := range []string{"info", "mechanisms", "objects", "doctor", "enroll", "pin change", "pin unblock"} {
			args := append([]string{"device"}, strings.Fields(command)...)
			if command == "enroll" {
				args = append(args, "--scratch", "--out", filepath.Join(w.dir, "e"))
			}
			said := w.says(append(args, "--device", uri)...)
			if !strings.Contains(said, "there is no such device") || !strings.Contains(said, "nodectl device init --device URI") {
				t.Errorf("%s: %s", command, said)
			}
			if files, err := os.ReadDir(folder); err != nil || len(files) > 0 {
				t.Fatalf("%s made %v (%v)", command, files, err)
			}
		}
	}
	if code, said := w.run("device", "init", "--device", "soft:"+folder); code != 0 {
		t.Fatal(said)
	}
	if code, said := w.run("device", "info", "--device", "soft:"+folder); code != 0 {
		t.Error(said)
	}
}

// A node makes its device when it first starts, so until then nothing is wrong.
func TestDoctorBeforeTheFirstStart(t *testing.T) {
	p := healthy(t)
	dir := t.TempDir()
	data, seal, config := filepath.Join(dir, "data"), filepath.Join(dir, "seal"), filepath.Join(dir, "config.yaml")
	write := func(path, text string) {
		t.Helper()
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	examined := func(v devicecmd.Verdict, what, fix, more string) {
		t.Helper()
		write(config, fmt.Sprintf("dir: %s\nlisten: 127.0.0.1:7400\nseal-source: file:%s\n%s", data, seal, more))
		findings, code, _ := p.examined("--config", config)
		f := findings["device"]
		if f.Verdict != v || !strings.Contains(f.What, what) || !strings.Contains(f.Fix, fix) || (code == 0) != (v == devicecmd.VerdictOK) {
			t.Errorf("%+v, exit code %d", f, code)
		}
	}
	examined(devicecmd.VerdictBroken, "seal secret", "correct seal-source", "")
	write(seal, strings.Repeat("0f", 32))
	examined(devicecmd.VerdictOK, "the node creates its device when it first starts", "", "")
	examined(devicecmd.VerdictBroken, "there is no such device", "create or mount the directory", "device: soft:"+dir+"/none/device\n")
	if _, err := os.Stat(data); !os.IsNotExist(err) {
		t.Errorf("the doctor made the data folder (%v)", err)
	}
	if err := os.Mkdir(data, 0o700); err != nil {
		t.Fatal(err)
	}
	examined(devicecmd.VerdictOK, "the node creates its device when it first starts", "", "")
	write(filepath.Join(data, "identity"), "{}") // the node has run
	examined(devicecmd.VerdictBroken, "there is no such device", "nodectl device replace", "")
	if files, err := os.ReadDir(data); err != nil || len(files) != 1 {
		t.Errorf("the doctor made %v (%v)", files, err)
	}
}
