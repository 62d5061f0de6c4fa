package pkcs11

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
)

// ErrNotInFolder is the hsm.ErrGone of SoftHSM2. Its tokens cannot be plugged in: they are in a
// folder that SoftHSM2's configuration names, and another configuration may name another
// folder.
var ErrNotInFolder = fmt.Errorf("%w from SoftHSM2's folder of tokens", hsm.ErrGone)

// IsSoftHSM recognises a module of SoftHSM2 by its path.
func IsSoftHSM(module string) bool { return strings.Contains(filepath.Base(module), "softhsm") }

// SoftHSMConfiguration returns the file that names SoftHSM2's folder of tokens for a process
// with this environment, and the reason in words.
func SoftHSMConfiguration(getenv func(string) string, exists func(path string) bool) (path, why string) {
	if path = getenv("SOFTHSM2_CONF"); path != "" {
		return path, "as SOFTHSM2_CONF says"
	}
	const unset = "as SOFTHSM2_CONF is not set"
	if home := getenv("HOME"); home != "" {
		if path = filepath.Join(home, ".config/softhsm2/softhsm2.conf"); exists(path) {
			return path, unset
		}
	}
	return "/etc/softhsm/softhsm2.conf", unset
}

var tokenDirPattern = regexp.MustCompile(`(?m)^\s*directories\.tokendir\s*=\s*(\S+)`)

// SoftHSMFolder returns the folder of tokens that a configuration of SoftHSM2 names.
func SoftHSMFolder(configuration []byte) string {
	if m := tokenDirPattern.FindSubmatch(configuration); m != nil {
		return filepath.Clean(string(m[1]))
	}
	return "/var/lib/softhsm/tokens"
}
