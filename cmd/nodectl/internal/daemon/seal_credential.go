package daemon

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// credential is a systemd credential, as named in the unit of a service.
type credential struct {
	path      string
	encrypted bool
}

// unitDirs are the folders in which systemd looks for units, in this order.
var unitDirs = []string{"/etc/systemd/system", "/run/systemd/system", "/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"}

// findCredential finds the file of a credential in a unit such as "keycustodian.service". root is
// put before every path. ok is false if the unit does not name the whole path, for example
// because it has a specifier in it.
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
			ok = false // an empty value cancels the earlier ones
		case id == name:
			c, ok = credential{root + path, key == "LoadCredentialEncrypted"}, filepath.IsAbs(path) && !strings.Contains(path, "%")
		}
	}
	return c, ok
}

// unitLines returns the lines of a unit's file, and then those of its drop-in files.
func unitLines(root, unit string) []string {
	var lines []string
	dropIns := map[string]string{} // by name: the file in the first folder counts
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

// binding is what is needed to open an encrypted credential.
type binding struct {
	host bool  // the machine's key file
	tpm  bool  // its TPM
	pcrs []int // which must have the same values as at the encryption
}

// bindings has the marks with which systemd 250 and later begin a credential: its first 16
// bytes say how it is encrypted.
var bindings = map[string]binding{
	"5a1c6a86df9d4096b1d5a65e0862f19a": {host: true},
	"0c7cc07b117645919c4b0bea08bc20fe": {tpm: true},
	"faf7eb9341e3412ca1a436f95a29362f": {tpm: true}, // and a signature over PCRs, which comes with each update
	"93a894094874449090caf2fc93cab553": {host: true, tpm: true},
	"af4950a849134eb1a73846304ff30c05": {host: true, tpm: true}, // the same
	"058469daf6f54324800549da0f8ea2fb": {},                      // a key that everybody has
}

// errUnknownCredential: the format is unknown, or it is no credential.
var errUnknownCredential = errors.New("not a credential that is known here")

// parseBinding reads the header of an encrypted credential, which is no secret.
func parseBinding(content []byte) (binding, error) {
	text := strings.Join(strings.Fields(string(content)), "")
	raw, err := base64.StdEncoding.DecodeString(text)
	if err != nil || len(raw) < 32 {
		return binding{}, errUnknownCredential
	}
	b, ok := bindings[hex.EncodeToString(raw[:16])]
	if !ok {
		return binding{}, errUnknownCredential
	}
	if !b.tpm {
		return b, nil
	}
	// The header has the lengths of key, block, IV and tag, then the IV, padded to a multiple
	// of 8 bytes, then the mask of PCRs.
	ivSize := binary.LittleEndian.Uint32(raw[24:])
	if ivSize > 64 {
		return binding{}, errUnknownCredential
	}
	maskOffset := (32 + int(ivSize) + 7) &^ 7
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
