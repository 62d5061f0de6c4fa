package settings

// This file locates a systemd credential (a secret that systemd passes to a service) and determines how it is
// encrypted. A credential can be bound to the TPM (Trusted Platform Module) and to its PCRs (platform configuration
// registers), which hold measurements of the firmware and the boot process.

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// credential is a systemd credential, as named in the unit of a service.
type credential struct {
	path      string
	encrypted bool
}

// unitDirs lists the directories in which systemd searches for units, in order of precedence.
var unitDirs = []string{
	"/etc/systemd/system", "/run/systemd/system",
	"/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system",
}

// findCredential finds the file of the named credential in a unit such as "keycustodian.service". root is prepended
// to every path. ok is false unless the unit specifies an absolute path without specifiers such as %i.
func findCredential(root, unit, name string) (c credential, ok bool) {
	for _, line := range unitLines(root, unit) {
		key, value, _ := strings.Cut(line, "=")
		key, value = strings.TrimSpace(key), strings.TrimSpace(value)
		if key != "LoadCredential" && key != "LoadCredentialEncrypted" {
			continue
		}
		id, path, _ := strings.Cut(value, ":")
		switch {
		case value == "":
			ok = false // an empty value resets the list of credentials
		case id == name:
			c = credential{path: root + path, encrypted: key == "LoadCredentialEncrypted"}
			ok = filepath.IsAbs(path) && !strings.Contains(path, "%")
		}
	}
	return c, ok
}

// unitLines returns the lines of a unit's file, and then those of its drop-in files.
func unitLines(root, unit string) []string {
	var lines []string
	dropIns := map[string]string{} // maps a file name to its path in the first directory that has it
	found := false
	for _, dir := range unitDirs {
		path := filepath.Join(root, dir, unit)
		if content, err := os.ReadFile(path); err == nil && !found {
			lines, found = strings.Split(string(content), "\n"), true
		}
		files, _ := filepath.Glob(filepath.Join(path+".d", "*.conf")) // fails for bad patterns only
		for _, file := range files {
			if name := filepath.Base(file); dropIns[name] == "" {
				dropIns[name] = file
			}
		}
	}

	for _, name := range slices.Sorted(maps.Keys(dropIns)) {
		content, _ := os.ReadFile(dropIns[name])
		lines = append(lines, strings.Split(string(content), "\n")...)
	}
	return lines
}

// binding describes what is required to decrypt a credential.
type binding struct {
	key string // the value of --with-key that makes systemd-creds encrypt in this way

	host bool  // the host key file is required
	tpm  bool  // the machine's TPM is required
	pcrs []int // these PCRs must have the values that they had at encryption
}

// defaultBinding is that of a new credential. No firmware or boot loader uses the TPM's register PCR 23, so the
// credential is bound to the TPM alone, and remains readable after an update of Secure Boot.
var defaultBinding = binding{key: "tpm2", tpm: true, pcrs: []int{23}}

// encryptArgs returns the arguments with which systemd-creds creates a credential that has this binding.
func (b binding) encryptArgs() []string {
	pcrs := make([]string, len(b.pcrs))
	for i, pcr := range b.pcrs {
		pcrs[i] = strconv.Itoa(pcr)
	}
	return []string{"encrypt", "--with-key=" + b.key, "--tpm2-pcrs=" + strings.Join(pcrs, "+")}
}

// bindings maps the first 16 bytes of an encrypted credential, in hexadecimal, to its binding. systemd 250 and later
// use those bytes to identify the type of encryption.
var bindings = map[string]binding{
	"5a1c6a86df9d4096b1d5a65e0862f19a": {key: "host", host: true},
	"0c7cc07b117645919c4b0bea08bc20fe": {key: "tpm2", tpm: true},
	"93a894094874449090caf2fc93cab553": {key: "host+tpm2", host: true, tpm: true},
	"058469daf6f54324800549da0f8ea2fb": {key: "tpm2-absent"}, // encrypted with a publicly known key
	// These also require signed PCR values, which each update supplies.
	"faf7eb9341e3412ca1a436f95a29362f": {key: "tpm2-with-public-key", tpm: true},
	"af4950a849134eb1a73846304ff30c05": {key: "host+tpm2-with-public-key", host: true, tpm: true},
}

// errUnknownCredential means that the data is not a credential in a recognised format.
var errUnknownCredential = errors.New("unrecognised systemd credential format")

// parseBinding parses the plaintext header of a base64-encoded, encrypted credential.
func parseBinding(content []byte) (binding, error) {
	text := strings.Join(strings.Fields(string(content)), "")
	raw, err := base64.StdEncoding.DecodeString(text)
	if err != nil || len(raw) < 32 { // the size of the fixed header, which is described below
		return binding{}, errUnknownCredential
	}
	b, ok := bindings[hex.EncodeToString(raw[:16])]
	if !ok {
		return binding{}, errUnknownCredential
	}
	if !b.tpm {
		return b, nil
	}

	// The first 32 bytes hold the 16-byte type and the sizes of the key, block, IV and tag, in 4 bytes each.
	// They are followed by the IV, padded to a multiple of 8 bytes, and then by a bit mask of the 24 PCRs.
	ivSize := binary.LittleEndian.Uint32(raw[24:])
	if ivSize > 64 { // implausibly large
		return binding{}, errUnknownCredential
	}
	maskOffset := (32 + int(ivSize) + 7) &^ 7 // round up to a multiple of 8
	if len(raw) < maskOffset+8 {
		return binding{}, errUnknownCredential
	}
	mask := binary.LittleEndian.Uint64(raw[maskOffset:])
	for pcr := range 24 {
		if mask&(1<<pcr) != 0 {
			b.pcrs = append(b.pcrs, pcr)
		}
	}
	return b, nil
}
