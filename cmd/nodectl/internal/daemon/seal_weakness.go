package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/devicekind"
)

// sealInspector finds out how safely a node's seal secret is stored.
type sealInspector struct {
	root      string // put before every path
	unit      string // the systemd unit that runs the node; "" without one
	storageOf func(path string) (storage, error)
}

// hostKeyPath encrypts systemd credentials where no TPM does.
const hostKeyPath = "/var/lib/systemd/credential.secret"

// stablePCRs are the PCRs that neither firmware nor boot loader changes. A credential that is
// bound to these alone opens after every update.
var stablePCRs = []int{16, 23}

func newSealInspector() sealInspector {
	k := sealInspector{storageOf: func(path string) (storage, error) { return storageOf("/sys", path) }}
	if dir := os.Getenv("CREDENTIALS_DIRECTORY"); dir != "" {
		k.unit = filepath.Base(dir) // /run/credentials/keycustodian.service
	}
	return k
}

// sealWeakness returns why the seal secret is stored badly, as far as the node can see, and
// what fixes that. If it is on the disk that holds the data, a thief of that disk has both. If
// it is bound to PCRs that an update changes, it does not open after the update.
func (k sealInspector) sealWeakness(cfg *settings.Config) string {
	exposed := "this node's share"
	if devicekind.EscapedPath(cfg.Device) != "" {
		exposed = "the DKEK, and this node's share"
	}
	if path, ok := strings.CutPrefix(cfg.SealSource, "file:"); ok {
		return k.fileWeakness(cfg.Dir, path, exposed)
	}
	name, ok := strings.CutPrefix(cfg.SealSource, "credential:")
	if !ok || k.unit == "" {
		return ""
	}
	c, ok := findCredential(k.root, k.unit, name)
	switch {
	case !ok:
		return ""
	case !c.encrypted:
		return k.fileWeakness(cfg.Dir, c.path, exposed)
	}
	return k.credentialWeakness(cfg.Dir, name, c.path, exposed)
}

func (k sealInspector) fileWeakness(dir, path, exposed string) string {
	if relative, err := filepath.Rel(dir, path); err == nil && relative != ".." && !strings.HasPrefix(relative, "../") {
		if _, err := os.Stat(path); err == nil {
			return "it lies in the data folder: one copy of that folder is " + exposed
		}
	}
	if k.isOnDataDisk(dir, path) {
		return "it lies on the disk that holds the data: one disk is " + exposed
	}
	return ""
}

// isOnDataDisk reports whether somebody who has the disk of the data can read this file too.
func (k sealInspector) isOnDataDisk(dir, path string) bool {
	file, err := k.storageOf(path)
	if err != nil {
		return false
	}
	data, err := k.storageOf(dir)
	return err == nil && file.sharesUnencryptedDisk(data)
}

func (k sealInspector) credentialWeakness(dir, name, path, exposed string) string {
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrPermission) {
		return "how it is encrypted cannot be seen: chmod a+r " + path
	}
	b, err := parseBinding(content)
	if err != nil {
		return ""
	}
	fix := fmt.Sprintf("systemd-creds encrypt --name=%s --with-key=tpm2 --tpm2-pcrs=23 COPY %s", name, path)
	b.pcrs = slices.DeleteFunc(b.pcrs, func(pcr int) bool { return slices.Contains(stablePCRs, pcr) })
	switch {
	case b.tpm && len(b.pcrs) > 0:
		return fmt.Sprintf("a firmware or dbx update locks it out (PCR %s): %s", strings.Trim(fmt.Sprint(b.pcrs), "[]"), fix)
	case b.tpm, b.host && !k.isOnDataDisk(dir, k.root+hostKeyPath), !b.host && !k.isOnDataDisk(dir, path):
		return ""
	case k.hasTPM():
		return "one disk is " + exposed + ": " + fix
	}
	return "one disk is " + exposed + `: docs/tasks/seal-secret.md, "Without a TPM"`
}

// SameDisk reports whether somebody who has the disk of a data folder can read a file too.
func SameDisk(dir, path string) bool { return newSealInspector().isOnDataDisk(dir, path) }

// HasTPM reports whether this machine has a TPM 2.0.
func HasTPM() bool { return newSealInspector().hasTPM() }

func (k sealInspector) hasTPM() bool {
	version, err := os.ReadFile(k.root + "/sys/class/tpm/tpm0/tpm_version_major")
	return err == nil && strings.TrimSpace(string(version)) == "2"
}

// needsSealCopy reports whether people should keep a copy of the seal secret outside the machine.
// If a person enters the secret, there is a copy already. A file on the disk of the data is for
// tests only, and has its own warning.
func needsSealCopy(cfg *settings.Config, weakness string) bool {
	return cfg.SealSource != "prompt" && !(strings.HasPrefix(cfg.SealSource, "file:") && weakness != "")
}
