package pkcs11

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
)

// ErrNotInFolder means that a token is missing from SoftHSM2's token directory. It wraps [hsm.ErrGone].
// A SoftHSM2 token cannot be unplugged, but the directory depends on SoftHSM2's configuration file, so a
// process with a different configuration may see different tokens.
var ErrNotInFolder = fmt.Errorf("%w from SoftHSM2's token directory", hsm.ErrGone)

// IsSoftHSM reports whether the file name in the path module looks like that of a SoftHSM2 library.
func IsSoftHSM(module string) bool { return strings.Contains(filepath.Base(module), "softhsm") }

// SoftHSMConfiguration returns the path of the configuration file that SoftHSM2 reads in a process whose
// environment is getenv. exists reports whether a file exists. why is a phrase for messages that explains
// the choice, such as "as SOFTHSM2_CONF is not set".
func SoftHSMConfiguration(getenv func(string) string, exists func(path string) bool) (path, why string) {
	if path = getenv("SOFTHSM2_CONF"); path != "" {
		return path, "as specified by SOFTHSM2_CONF"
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

// SoftHSMFolder returns the token directory that the contents of a SoftHSM2 configuration file specify, or
// the default directory if they specify none.
func SoftHSMFolder(configuration []byte) string {
	if m := tokenDirPattern.FindSubmatch(configuration); m != nil {
		return filepath.Clean(string(m[1]))
	}
	return "/var/lib/softhsm/tokens"
}
