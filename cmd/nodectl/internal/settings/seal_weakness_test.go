package settings

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// The first 66 bytes of credentials that systemd-creds 252 wrote, with a software TPM.
const (
	byHost      = `Whxqht+dQJax1aZeCGLxmiAAAAABAAAADAAAABAAAABg0W/w0MndNKGIm9wAAAAAPMUrYEp/1u4L7hKOPLN0oJqT`
	byTPM       = `DHzAexF2RZGcSwvqCLwg/iAAAAABAAAADAAAABAAAACKHjfqYhmoF/7jjtEAAAAAAACAAAAAAAALACMA8AAAACAA`
	byTPMAndPCR = `DHzAexF2RZGcSwvqCLwg/iAAAAABAAAADAAAABAAAAAEisnHJv7YIsSJa/8AAAAAgAAAAAAAAAALACMA8AAAACAA`
	byBoth      = `k6iUCUh0RJCQyvL8k8q1UyAAAAABAAAADAAAABAAAACEuV7xypvCqJKIas8AAAAAgAAAAAAAAAALACMA8AAAACAA`
	bySigned    = `+vfrk0HjQSyhpDb5Wik2LyAAAAABAAAADAAAABAAAAA1Leq3CJ1u9qZre+AAAAAAAACAAAAAAAALACMA8AAAACAA`
	byNothing   = `BYRp2vb1QySABUnaD46i+yAAAAABAAAADAAAABAAAADBBwfFfqrkIX5Py78AAAAAxEHLK+EsmaU1NgfAEUwP8elQ`
)

// laid writes files below a folder, which stands for the root folder of a machine.
func laid(t *testing.T, files map[string]string) string {
	t.Helper()
	root := t.TempDir()
	for name, content := range files {
		path := filepath.Join(root, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(content), 0o644)); err != nil {
			t.Fatal(err)
		}
	}
	return root
}

// A warning says if a thief of one disk has the seal secret, or if an update locks it out, and
// what fixes that. A seal secret that is stored well gets no warning.
func TestSealWeakness(t *testing.T) {
	const unit = "[Service]\nLoadCredentialEncrypted=seal:/etc/keycustodian/seal.cred\n"
	const fix = ": systemd-creds encrypt --name=seal --with-key=tpm2 --tpm2-pcrs=23 COPY "
	for name, c := range map[string]struct {
		source, device string
		cred, unit     string
		tpm            bool
		apart          string // a file on another disk than the data
		want           string
	}{
		"file beside the data": {source: "file:ROOT/seal", device: "soft:/data/device",
			want: "it lies on the disk that holds the data: one disk is the DKEK, and this node's share"},
		"and a card": {source: "file:ROOT/seal", device: "smartcard-hsm:serial=1",
			want: "it lies on the disk that holds the data: one disk is this node's share"},
		"in the data folder": {source: "file:ROOT/data/seal", device: "soft:/data/device",
			want: "it lies in the data folder: one copy of that folder is the DKEK, and this node's share"},
		"file elsewhere":        {source: "file:ROOT/seal", apart: "/seal"},
		"a person":              {source: "prompt"},
		"no unit that is found": {source: "credential:seal", cred: byTPMAndPCR, unit: "[Service]\n"},
		"TPM":                   {source: "credential:seal", cred: byTPM, tpm: true},
		"TPM and signatures":    {source: "credential:seal", cred: bySigned, tpm: true},
		"TPM and PCR 7": {source: "credential:seal", cred: byTPMAndPCR, tpm: true,
			want: "a firmware or dbx update locks it out (PCR 7)" + fix + "ROOT/etc/keycustodian/seal.cred"},
		"TPM, PCR 7 and the machine's key": {source: "credential:seal", cred: byBoth, tpm: true,
			want: "a firmware or dbx update locks it out (PCR 7)" + fix + "ROOT/etc/keycustodian/seal.cred"},
		"the machine's key, without a TPM": {source: "credential:seal", device: "soft:/data/device", cred: byHost,
			want: `one disk is the DKEK, and this node's share: docs/tasks/seal-secret.md, "Without a TPM"`},
		"the machine's key in spite of a TPM": {source: "credential:seal", cred: byHost, tpm: true,
			want: "one disk is this node's share" + fix + "ROOT/etc/keycustodian/seal.cred"},
		"the machine's key on another disk": {source: "credential:seal", cred: byHost, apart: hostKeyPath},
		"no key": {source: "credential:seal", cred: byNothing,
			want: `one disk is this node's share: docs/tasks/seal-secret.md, "Without a TPM"`},
		"no credential": {source: "credential:seal", cred: "bm90aGluZw=="},
		"a file that systemd reads": {source: "credential:seal", unit: "[Service]\nLoadCredential = seal:/seal\n",
			want: "it lies on the disk that holds the data: one disk is this node's share"},
		"a file elsewhere that systemd reads": {source: "credential:seal", unit: "[Service]\nLoadCredential=seal:/seal\n", apart: "/seal"},
	} {
		if c.unit == "" {
			c.unit = unit
		}
		files := map[string]string{"data/seal": "", "seal": "", "etc/keycustodian/seal.cred": c.cred, hostKeyPath: "", "etc/systemd/system/k.service": c.unit}
		if c.tpm {
			files["sys/class/tpm/tpm0/tpm_version_major"] = "2\n"
		}
		root := laid(t, files)
		k := sealInspector{root: root, unit: "k.service", storageOf: func(path string) (storage, error) {
			if _, err := os.Stat(path); err != nil {
				return storage{}, err
			}
			if c.apart != "" && path == root+c.apart {
				return storage{disks: []string{"sdb"}}, nil
			}
			return storage{disks: []string{"sda"}}, nil
		}}
		cfg := &Config{Dir: root + "/data", SealSource: strings.ReplaceAll(c.source, "ROOT", root), Device: c.device}
		if got := k.sealWeakness(cfg); got != strings.ReplaceAll(c.want, "ROOT", root) {
			t.Errorf("%s: %q", name, got)
		}
	}
	if got := (sealInspector{}).sealWeakness(&Config{Dir: "/", SealSource: "credential:seal"}); got != "" {
		t.Errorf("a credential that no unit gives: %q", got)
	}
}

// A node's warning about its seal secret fits into its report, even with the longest command
// and the text about a missing copy.
func TestSealWeaknessFits(t *testing.T) {
	root := laid(t, map[string]string{"seal.cred": byTPMAndPCR})
	said := sealInspector{}.credentialWeakness("/", "seal", root+"/seal.cred", "")
	said = strings.ReplaceAll(said, root, "/etc/keycustodian")
	const missing = "no copy of it was ever checked: nodectl --addr unix:/run/keycustodian/socket seal check COPY; "
	if length := len(missing + said); !strings.Contains(said, "PCR 7") || length > fsm.MaxShortTextLen {
		t.Errorf("%d bytes of %d: %s%s", length, fsm.MaxShortTextLen, missing, said)
	}
}

// The file of a credential is the one that systemd uses: from the unit in the first folder, and
// then from its drop-in files.
func TestCredentialOfAUnit(t *testing.T) {
	const enc = "LoadCredentialEncrypted=seal:"
	for name, c := range map[string]struct {
		files map[string]string
		want  credential
		none  bool
	}{
		"none":              {none: true},
		"another secret's":  {files: map[string]string{"etc/systemd/system/k.service": "LoadCredential=pin:/pin"}, none: true},
		"a specifier":       {files: map[string]string{"etc/systemd/system/k.service": enc + "/%i/seal"}, none: true},
		"a store":           {files: map[string]string{"etc/systemd/system/k.service": "LoadCredentialEncrypted=seal"}, none: true},
		"the vendor's unit": {files: map[string]string{"usr/lib/systemd/system/k.service": enc + "/a"}, want: credential{"/a", true}},
		"the first folder's": {files: map[string]string{"usr/lib/systemd/system/k.service": enc + "/a", "etc/systemd/system/k.service": enc + "/b"},
			want: credential{"/b", true}},
		"dropped in": {files: map[string]string{
			"etc/systemd/system/k.service":             enc + "/a",
			"etc/systemd/system/k.service.d/seal.conf": "[Service]\nLoadCredentialEncrypted=\nLoadCredential=seal:/b\n",
		},
			want: credential{"/b", false}},
		"taken away": {files: map[string]string{
			"etc/systemd/system/k.service": enc + "/a", "run/systemd/system/k.service.d/seal.conf": "LoadCredential=",
		}, none: true},
		"the first folder's file of a name": {files: map[string]string{
			"run/systemd/system/k.service.d/1.conf": enc + "/a", "etc/systemd/system/k.service.d/1.conf": enc + "/b",
		},
			want: credential{"/b", true}},
	} {
		root := laid(t, c.files)
		c.want.path = root + c.want.path
		if got, ok := findCredential(root, "k.service", "seal"); ok == c.none || ok && got != c.want {
			t.Errorf("%s: %v, %v", name, got, ok)
		}
	}
}

func FuzzReadBinding(f *testing.F) {
	for _, content := range []string{byHost, byTPM, byTPMAndPCR, byBoth, bySigned, byNothing, ""} {
		f.Add([]byte(content))
	}
	f.Fuzz(func(t *testing.T, content []byte) {
		if b, err := parseBinding(content); err == nil && !b.tpm && b.pcrs != nil {
			t.Errorf("%+v", b)
		}
	})
}

// Partitions, volumes and RAIDs are followed down to the disks that somebody can steal.
func TestStorage(t *testing.T) {
	dir := t.TempDir()
	sys := laid(t, map[string]string{
		"devices/sda/sda1/partition": "1", "devices/sda/sda2/partition": "2", "devices/sdb/size": "9",
		"devices/dm-0/dm/uuid": "LVM-1", "devices/dm-1/dm/uuid": "CRYPT-LUKS2-1", "devices/dm-2/dm/uuid": "LVM-2",
	})
	link := func(from, to string) {
		t.Helper()
		if err := errors.Join(os.MkdirAll(filepath.Dir(filepath.Join(sys, from)), 0o755),
			os.Symlink(filepath.Join(sys, to), filepath.Join(sys, from))); err != nil {
			t.Fatal(err)
		}
	}
	link("devices/dm-0/slaves/sda1", "devices/sda/sda1") // a volume over both disks
	link("devices/dm-0/slaves/sdb", "devices/sdb")
	link("devices/dm-1/slaves/sda2", "devices/sda/sda2") // an encrypted partition
	link("devices/dm-2/slaves/dm-1", "devices/dm-1")     // a volume in that partition
	for device, want := range map[string]storage{
		"sda/sda2": {disks: []string{"sda"}}, "sdb": {disks: []string{"sdb"}}, "dm-0": {disks: []string{"sda", "sdb"}},
		"dm-2": {disks: []string{"sda"}, encrypted: true},
		"none": {},
	} {
		var s storage
		s.addDevice(filepath.Join(sys, "devices", device))
		if fmt.Sprint(s) != fmt.Sprint(want) {
			t.Errorf("%s: %v", device, s)
		}
	}
	sda, both, crypt := storage{disks: []string{"sda"}}, storage{disks: []string{"sdb", "sda"}}, storage{disks: []string{"sda"}, encrypted: true}
	if !sda.sharesUnencryptedDisk(both) || sda.sharesUnencryptedDisk(crypt) || crypt.sharesUnencryptedDisk(sda) ||
		sda.sharesUnencryptedDisk(storage{disks: []string{"sdc"}}) {
		t.Error("wrong result about what one disk gives away")
	}
	if s, err := storageOf(sys, dir); err != nil || len(s.disks) != 1 || !strings.Contains(s.disks[0], ":") {
		t.Errorf("an unknown device: %v, %v", s, err)
	}
	if s, err := storageOf("/sys", dir); err != nil || len(s.disks) == 0 || slices.Contains(s.disks, "") {
		t.Errorf("this folder: %v, %v", s, err)
	}
	if _, err := storageOf("/sys", dir+"/none"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("no file: %v", err)
	}
}
