package settings

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// sealInspector determines how securely a node's seal secret, which encrypts its share and node key, is stored on this
// machine. The secret can be a plain file or a systemd credential. systemd encrypts a credential with the TPM, with a
// host key that is stored in a file, with both, or with a publicly known key.
type sealInspector struct {
	root      string // a prefix for system paths, set by tests
	unit      string // the systemd unit that runs the node; "" without one
	storageOf func(path string) (storage, error)
}

// hostKeyPath is the file of the host key, with which systemd encrypts credentials if no TPM is used.
const hostKeyPath = "/var/lib/systemd/credential.secret"

// stablePCRs lists the TPM's platform configuration registers (PCRs) that neither the firmware nor the boot loader
// changes. A credential that is bound only to these can still be decrypted after an update.
var stablePCRs = []int{16, 23}

func newSealInspector() sealInspector {
	s := sealInspector{storageOf: func(path string) (storage, error) { return storageOf("/sys", path) }}
	if dir := os.Getenv("CREDENTIALS_DIRECTORY"); dir != "" {
		s.unit = filepath.Base(dir) // /run/credentials/keycustodian.service
	}
	return s
}

// sealWeakness describes a weakness in how the seal secret is stored, in some cases with a remedy. It returns "" if
// it detects none. If the secret is on the same disk as the data, a thief who steals that disk has both. If the
// secret is bound to PCRs that an update changes, it cannot be decrypted after the update.
func (s sealInspector) sealWeakness(cfg *Config) string {
	isFile := devicekind.EscapedPath(cfg.Device) != ""
	exposed := safety.DiskReveals(isFile, api.SoleShareNone) // the node corrects this if it has a sole share

	if path, ok := strings.CutPrefix(cfg.SealSource, "file:"); ok {
		return s.fileWeakness(cfg.Dir, path, exposed)
	}
	name, ok := strings.CutPrefix(cfg.SealSource, "credential:")
	if !ok || s.unit == "" {
		return ""
	}
	c, ok := findCredential(s.root, s.unit, name)
	switch {
	case !ok:
		return ""
	case !c.encrypted:
		return s.fileWeakness(cfg.Dir, c.path, exposed)
	}
	return s.credentialWeakness(cfg.Dir, name, c.path, exposed)
}

// fileWeakness implements sealWeakness for an unencrypted secret at path. dir is the data directory, and exposed
// describes what a thief would obtain.
func (s sealInspector) fileWeakness(dir, path, exposed string) string {
	if relative, err := filepath.Rel(dir, path); err == nil && relative != ".." && !strings.HasPrefix(relative, "../") {
		if _, err := os.Stat(path); err == nil {
			return safety.SealInDataDirectory + exposed
		}
	}
	if s.isOnDataDisk(dir, path) {
		return safety.SealOnDataDisk + exposed
	}
	return ""
}

// isOnDataDisk reports whether path shares an unencrypted disk with the data directory dir. It returns false if
// either of them cannot be examined.
func (s sealInspector) isOnDataDisk(dir, path string) bool {
	file, err := s.storageOf(path)
	if err != nil {
		return false
	}
	data, err := s.storageOf(dir)
	return err == nil && file.sharesUnencryptedDisk(data)
}

// credentialWeakness is like fileWeakness, but for the encrypted systemd credential with the given name and path.
func (s sealInspector) credentialWeakness(dir, name, path, exposed string) string {
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrPermission) {
		return safety.SealUnreadable + "chmod a+r " + path
	}
	requires, err := parseBinding(content)
	if err != nil {
		return "" // the format is unknown, or content is empty because the read failed
	}

	fix := fmt.Sprintf("systemd-creds encrypt --name=%s --with-key=tpm2 --tpm2-pcrs=23 COPY %s", name, path)
	unstablePCRs := slices.DeleteFunc(requires.pcrs, func(pcr int) bool { return slices.Contains(stablePCRs, pcr) })
	switch {
	case requires.tpm && len(unstablePCRs) > 0:
		return fmt.Sprintf("%s (PCR %s): %s", safety.SealBoundToFirmware,
			strings.Trim(fmt.Sprint(unstablePCRs), "[]"), fix)
	case requires.tpm:
		return "" // a stolen data disk is useless without the TPM
	case requires.host && !s.isOnDataDisk(dir, s.root+hostKeyPath):
		return "" // a stolen data disk does not reveal the host key
	case !requires.host && !s.isOnDataDisk(dir, path):
		return "" // the key is publicly known, but a stolen data disk does not reveal the credential
	case s.hasTPM():
		return safety.SealDiskReveals + exposed + ": " + fix
	}
	return safety.SealDiskReveals + exposed + `: docs/tasks/seal-secret.md, "Without a TPM"`
}

// SealWeakness describes a weakness in how this machine stores the node's seal secret, or returns "".
func SealWeakness(cfg *Config) string { return newSealInspector().sealWeakness(cfg) }

// HasTPM reports whether this machine has a TPM 2.0.
func HasTPM() bool { return newSealInspector().hasTPM() }

func (s sealInspector) hasTPM() bool {
	version, err := os.ReadFile(s.root + "/sys/class/tpm/tpm0/tpm_version_major")
	return err == nil && strings.TrimSpace(string(version)) == "2"
}

// NeedsSealCopy reports whether the administrator should store a copy of the seal secret away from the machine.
// If a person enters the secret, a copy already exists. A plain file on the data disk is suitable only for testing,
// and has its own warning. weakness is the result of [SealWeakness].
func NeedsSealCopy(cfg *Config, weakness string) bool {
	isFileOnDataDisk := strings.HasPrefix(cfg.SealSource, "file:") && weakness != ""
	return cfg.SealSource != "prompt" && !isFileOnDataDisk
}
