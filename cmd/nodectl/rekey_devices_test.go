//go:build pkcs11 && linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
	"github.com/keycustodian/keycustodian/node/api"
)

func fileWith(t *testing.T, content string) string {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// startWithABlankCard starts nodes with software devices and SoftHSM2 tokens by turns, and gives the third a blank card.
func startWithABlankCard(t *testing.T, nodes string) *proctest.Dev {
	program, err := exec.LookPath(realCommand)
	if err != nil {
		t.Fatal(err)
	}
	rig, err := pcsctest.Start(2)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { rig.Close() })
	t.Setenv("PCSCLITE_CSOCK_NAME", rig.Socket())
	d := proctest.StartDev(t, program, filepath.Join(t.TempDir(), "d"), "--device", "soft,pkcs11", "--nodes", nodes)
	pin, soPIN := "file:"+fileWith(t, "271828314159"), "file:"+fileWith(t, "0123456789abcdef")
	var cards [2]string
	for reader := range cards {
		card, err := applet.New(applet.Options{})
		if err != nil {
			t.Fatal(err)
		}
		pull, err := rig.Plug(context.Background(), reader, card)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(pull)
		cards[reader] = fmt.Sprintf("smartcard-hsm:serial=%s?pin-source=%s&so-pin-source=%s", card.Serial(), pin, soPIN)
		d.Eventually("the card is there", func() bool { return strings.Contains(d.Must("device", "list", "--local"), card.Serial()) })
	}
	d.Must("device", "enroll", "--device", cards[0], "--scratch", "--types", "ecdsa-p256,aes-256", "--out", d.Path("enrolment"))
	config := d.Path("node-3/config.yaml")
	settings, err := os.ReadFile(config)
	if err != nil {
		t.Fatal(err)
	}
	settings = regexp.MustCompile(`(?m)^device: .*$`).ReplaceAllLiteral(settings,
		fmt.Appendf(nil, "device: %q\nscratch: %q", cards[0]+"&enrolment="+d.Path("enrolment"), cards[1]))
	if err := errors.Join(os.WriteFile(config, settings, 0o600), syscall.Kill(d.Pid("node-3"), syscall.SIGKILL)); err != nil {
		t.Fatal(err)
	}
	d.Eventually("the node has ended", func() bool { return syscall.Kill(d.Pid("node-3"), 0) != nil })
	d.Restart("node-3")
	return d
}

func TestAStolenNodeAmongMixedDevices(t *testing.T) {
	testtier.Slowest(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	d := startWithABlankCard(t, "4")
	d.Eventually("the card is reported", func() bool { return strings.Contains(d.Must("device", "list"), "smartcard-hsm") })
	d.Must("key", "create", "old", "--type", "ecdsa-p256")
	d.Must(strings.Fields("cluster change --holder node-1 --holder node-2 --holder node-4 --reason spare --yes --dir " + t.TempDir())...)
	replace := func(flags string) []string {
		return strings.Fields("node replace node-4 --stolen --yes --dir " + d.Path("") + " " + flags)
	}
	const hosts = "--with node-3 --writer node-1 --checker node-2"
	if d.Must(replace(hosts + " --dry-run")...); !strings.Contains(d.Must("cluster", "members"), "node-4") {
		t.Error("a dry run has removed the member")
	}
	out, code := d.Nodectl(replace("--with node-3")...)
	if code != 1 || !strings.Contains(out, "removed node-4") || !strings.Contains(out, "--writer NODE --checker NODE") {
		t.Errorf("with one software device: exit %d: %s", code, out)
	}
	d.Must(replace(hosts)...)
	d.Must("key", "create", "new", "--type", "ecdsa-p256")
	out = d.Must(replace("--retire -o json")...)
	if !regexp.MustCompile(`"exposed_keys":\s*\[\s*"old"\s*\]`).MatchString(out) {
		t.Errorf("the result: %s", out)
	}
	if !regexp.MustCompile(`(?s)then destroy the escrow.*KCV .*keep the files of the current DKEK`).MatchString(out) {
		t.Errorf("the result does not identify the files to destroy: %s", out)
	}
	if out := d.Must("device", "list"); strings.Count(out, "ready") != 3 {
		t.Error(out)
	}
	d.Must("key", "sign", "old", "--in", d.Path("env"), "--out", d.Path("signature"))
}

// The DKEK is replaced in a cluster with a software device, a SoftHSM2 token and an emulated card.
func TestRekeyOfMixedDevices(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	d := startWithABlankCard(t, "3")
	message := d.Path("env")
	d.Eventually("the card is filled", func() bool {
		_, code := d.Nodectl("device", "replace", "--node", "node-3", "--reason", "a card", "--wait")
		return code == 0
	})
	d.Eventually("the card is reported", func() bool {
		return regexp.MustCompile(`smartcard-hsm +\S+ +ready`).MatchString(d.Must("device", "list"))
	})
	var status api.Status
	d.MustJSON(&status, "cluster", "status")
	d.Must("--addr", status.Members[1].APIAddress, "key", "create", "ec", "--type", "ecdsa-p256") // in the token
	d.Must("--addr", status.Members[2].APIAddress, "key", "create", "card", "--type", "ecdsa-p256")
	d.Must("--addr", status.Members[0].APIAddress, "key", "create", "aes", "--type", "aes-256")
	d.Must("key", "encrypt", "aes", "--in", message, "--out", d.Path("ciphertext"))
	public := d.Must("key", "public", "ec")

	refusal, code := d.Nodectl("cluster", "change", "--rekey", "--dry-run")
	if code != 1 || !strings.Contains(refusal, "--checker NODE to nodectl cluster change --rekey") {
		t.Errorf("with one software device: exit %d: %s", code, refusal)
	}
	d.Must("cluster", "change", "--rekey", "--dir", d.Path(""), "--writer", "node-1", "--checker", "node-2", "--yes")
	d.Must("cluster", "change", "--retire", "--dir", d.Path(""), "--yes")
	d.Must("--addr", status.Members[0].APIAddress, "key", "create", "new", "--type", "ecdsa-p256")
	var list api.Devices
	defer func() {
		if t.Failed() {
			t.Log(d.Must("device", "list"))
		}
	}()
	d.Eventually("every device has proven all keys that it can hold", func() bool {
		d.MustJSON(&list, "device", "list")
		return !slices.ContainsFunc(list.Devices, func(device api.Device) bool {
			return device.Restored == nil || device.Restored.Done == 0 || device.Restored.Done+device.Restored.Unable != 4 || device.KCV != list.Devices[0].KCV
		})
	})
	saved, _ := filepath.Glob(d.Path("node-3/*/attestations/*"))
	if content, err := os.ReadFile(strings.Join(saved, "")); err != nil || !regexp.MustCompile(`"statement":".+"chain":".`).Match(content) {
		t.Errorf("the card's attestations, %q: %v", saved, err)
	}
	root := fileWith(t, string(applet.TestRoot()))
	d.Must("key", "attest", "card", "--root", root)
	if out, code := d.Nodectl("key", "attest", "ec", "--root", root); code != api.ExitAbsent {
		t.Errorf("the attestation of a token's key: exit %d: %s", code, out)
	}
	d.Must("key", "decrypt", "aes", "--in", d.Path("ciphertext"))
	if now := d.Must("key", "public", "ec"); now != public {
		t.Errorf("the public key is %s", now)
	}
}

// A cluster of SoftHSM2 tokens gives up its only software member, once no key depends on it.
func TestTheSoftwareMemberLeavesAClusterOfTokens(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	program, err := exec.LookPath(realCommand)
	if err != nil {
		t.Fatal(err)
	}
	d := proctest.StartDev(t, program, filepath.Join(t.TempDir(), "d"), "--device", "soft,pkcs11,pkcs11")
	var status api.Status
	d.MustJSON(&status, "cluster", "status")
	d.Must("--addr", status.Members[0].APIAddress, "key", "create", "moves", "--type", "ecdsa-p256")
	d.Must("--addr", status.Members[0].APIAddress, "key", "create", "stays", "--type", "ed25519")
	remove := []string{"cluster", "change", "--remove", "node-1", "--yes", "--dir", d.Path("")}
	if out, code := d.Nodectl(remove...); code != 1 || !strings.Contains(out, "stays@1") || strings.Contains(out, "moves") {
		t.Fatalf("exit %d: %s", code, out)
	}
	d.Must("key", "delete", "stays", "--after", "1s", "--yes")
	d.Eventually("the key is destroyed", func() bool {
		_, code := d.Nodectl(append(remove, "--dry-run")...)
		return code == 0
	})
	if d.Must(remove...); strings.Contains(d.Must("cluster", "members"), "node-1") {
		t.Error("the software member has stayed")
	}
	d.Must("key", "sign", "moves", "--in", d.Path("env"), "--out", d.Path("signature"))
}
