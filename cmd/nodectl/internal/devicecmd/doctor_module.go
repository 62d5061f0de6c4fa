package devicecmd

import (
	"context"
	"debug/elf"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// diagnoseModule checks a PKCS #11 module's file, its configuration if it is SoftHSM2, and its tokens. It
// stops after the first of these steps that is broken.
//
// A module is a vendor's shared library, through which programs access the vendor's devices (tokens). SoftHSM2
// is a module that stores its tokens as files, in a directory that its configuration file names.
func (s HostEnv) diagnoseModule(ctx context.Context, module string) []Finding {
	fileFinding := s.checkModuleFile(module)
	findings := []Finding{fileFinding}
	if fileFinding.Verdict == VerdictBroken {
		return findings
	}
	if pkcs11.IsSoftHSM(module) {
		f := s.checkSoftHSM()
		findings = append(findings, f)
		if f.Verdict == VerdictBroken {
			return findings
		}
	}
	return append(findings, s.checkTokens(ctx, module)...)
}

// ELFMachines maps a GOARCH value to the ELF machine type that a module must have.
var ELFMachines = map[string]elf.Machine{
	"amd64": elf.EM_X86_64, "arm64": elf.EM_AARCH64, "386": elf.EM_386, "arm": elf.EM_ARM,
}

// checkModuleFile checks that the module is a readable ELF file for this architecture, because the dynamic
// linker does not report why it rejects a file.
func (s HostEnv) checkModuleFile(module string) Finding {
	const check = "module"
	install := "locate the module with find / -name '*pkcs11*.so' and set module-path in the device's URI, " +
		"or install the vendor's package"
	if pkcs11.IsSoftHSM(module) {
		install = "apt-get install softhsm2; its module is /usr/lib/softhsm/libsofthsm2.so"
	}
	file, err := os.Open(s.Path(module))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return Finding{check, VerdictBroken, module + " does not exist", install}
	case err != nil:
		return Finding{check, VerdictBroken, err.Error(), "ls -l " + words.ShellQuote(module)}
	}
	defer file.Close()
	library, err := elf.NewFile(file)
	if err != nil {
		return Finding{check, VerdictBroken, module + " is not a shared library", install}
	}
	if want, known := ELFMachines[runtime.GOARCH]; known && library.Machine != want {
		return Finding{check, VerdictBroken,
			fmt.Sprintf("%s is built for a different architecture (%v) than this nodectl (%s)",
				module, library.Machine, runtime.GOARCH),
			"install the vendor's package for " + runtime.GOARCH}
	}
	return Finding{check, VerdictOK, module, ""}
}

// softHSMConfig returns the configuration file that SoftHSM2 reads, and a phrase that explains the choice.
func (s HostEnv) softHSMConfig() (path, why string) {
	return pkcs11.SoftHSMConfiguration(s.Getenv, func(path string) bool { return s.anyExists(path) })
}

// checkSoftHSM checks that this user can read SoftHSM2's configuration and write to its token directory.
func (s HostEnv) checkSoftHSM() Finding {
	const check = "SoftHSM2"
	const ownConfigHint = "or use your own configuration file and token directory: export SOFTHSM2_CONF=FILE"
	conf, why := s.softHSMConfig()
	if hint, err := s.checkAccess(conf, configFilePerm); err != nil {
		return Finding{check, VerdictBroken, "cannot read the configuration: " + err.Error(),
			hint + "; " + ownConfigHint}
	}
	content, err := os.ReadFile(s.Path(conf))
	if err != nil {
		return Finding{check, VerdictBroken, "cannot read the configuration: " + err.Error(), ownConfigHint}
	}

	dir := pkcs11.SoftHSMFolder(content)
	if hint, err := s.checkAccess(dir, tokenDirPerm); err != nil {
		return Finding{check, VerdictBroken, fmt.Sprintf("cannot use the token directory set in %s: %v", conf, err),
			hint + "; " + ownConfigHint}
	}
	const write = 2 // W_OK
	if errors.Is(syscall.Access(s.Path(dir), write), syscall.EROFS) {
		return Finding{check, VerdictBroken,
			dir + " is on a read-only file system, and SoftHSM2 writes there at each login",
			"findmnt --target " + words.ShellQuote(dir) + ", then mount it with the option rw"}
	}
	if info, err := os.Stat(s.Path(dir)); err == nil && info.Mode().Perm()&0o007 != 0 {
		return Finding{check, VerdictWarning, dir + " is open to all users, so only the PINs protect the keys in it",
			"chmod o= " + words.ShellQuote(dir)}
	}
	return Finding{check, VerdictOK, fmt.Sprintf("tokens are in %s (using %s, %s)", dir, conf, why), ""}
}

// These are the permissions that the user needs for each kind of path. Each is a single rwx triplet, which
// checkAccess compares with the owner's, the group's or the other users' bits, whichever apply to the user.
const (
	parentDirPerm  fs.FileMode = 0o1 // search
	configFilePerm fs.FileMode = 0o4 // read
	tokenDirPerm   fs.FileMode = 0o7 // read, write and search
)

// missingPathFixes holds the command that creates each kind of path. The required permissions identify the kind.
var missingPathFixes = map[fs.FileMode]string{
	parentDirPerm:  "mkdir -p ",
	configFilePerm: "install -m 644 docs/examples/softhsm2.conf ",
	tokenDirPerm:   "mkdir -m 700 ",
}

// checkAccess checks that this user can search each parent directory of path and has the required permissions
// on path itself. Otherwise it returns an error, and a command that fixes or shows the problem. For root, and
// on systems without file owners, the path only has to exist.
func (s HostEnv) checkAccess(path string, required fs.FileMode) (hint string, err error) {
	if dir := filepath.Dir(path); dir != path {
		if hint, err := s.checkAccess(dir, parentDirPerm); err != nil {
			return hint, err
		}
	}
	info, err := os.Stat(s.Path(path))
	if errors.Is(err, fs.ErrNotExist) {
		return missingPathFixes[required] + words.ShellQuote(path), fmt.Errorf("%s does not exist", path)
	}
	if err != nil {
		return "ls -ld " + words.ShellQuote(path), err
	}
	owner, ok := info.Sys().(*syscall.Stat_t)
	if !ok || s.Uid == 0 {
		return "", nil
	}

	mode := info.Mode().Perm()
	granted := mode // only the lowest three bits are tested, which are those of other users unless shifted
	switch {
	case int(owner.Uid) == s.Uid:
		granted >>= 6 // the owner's bits
	case slices.Contains(s.Gids, int(owner.Gid)):
		granted >>= 3 // the group's bits
	}
	if granted&required == required {
		return "", nil
	}
	err = fmt.Errorf("user %d is not permitted to access %s (mode %04o, group %d)", s.Uid, path, mode, owner.Gid)
	groupHasAccess := (mode>>3)&required == required
	if groupHasAccess && !slices.Contains(s.Gids, int(owner.Gid)) {
		return fmt.Sprintf(
			"add the user to the group, then log in again: usermod -aG \"$(stat -c %%G %s)\" USER",
			words.ShellQuote(path)), err
	}
	return "ls -ld " + words.ShellQuote(path), err
}

// checkTokens returns a finding for each token that the module lists, or one that explains why none is
// listed.
func (s HostEnv) checkTokens(ctx context.Context, module string) []Finding {
	const check = "token"
	if !s.Hardware { // this binary was built without the hardware drivers
		return []Finding{{check, VerdictUnchecked, "this build of nodectl cannot load PKCS#11 modules",
			localdevice.HardwareBuildHint}}
	}
	tokens, err := s.Tokens(ctx, module)
	if err != nil {
		return []Finding{{"module", VerdictBroken, err.Error(),
			"test the module with another program: pkcs11-tool --module " + words.ShellQuote(module) + " --list-slots"}}
	}
	if what, hint := s.explainNoToken(module, tokens); what != "" {
		return []Finding{{check, VerdictBroken, what, hint}}
	}
	var findings []Finding
	for _, t := range tokens {
		if isToken(t) {
			findings = append(findings, checkToken(t))
		}
	}
	return findings
}

// isToken reports whether an entry is a token, and not an empty slot. A token that could not be queried has
// an error message in Why instead of a serial number.
func isToken(t pkcs11.Found) bool { return t.Serial != "" || t.Why != "" }

// explainNoToken explains why a module lists no token, and what to do about it. Both results are empty if
// found contains a token.
func (s HostEnv) explainNoToken(module string, found []pkcs11.Found) (what, hint string) {
	switch {
	case slices.ContainsFunc(found, isToken):
		return "", ""
	case len(found) == 0:
		return "the module lists no tokens", noTokenHint
	case pkcs11.IsSoftHSM(module):
		conf, why := s.softHSMConfig()
		return fmt.Sprintf("the token directory has no initialised token (using %s, %s)", conf, why),
			"if the token is in another directory, " + localdevice.OtherTokenDirHint +
				"; otherwise " + localdevice.DeviceHint(pkcs11.ErrNoSerial)
	}
	return "the module has no initialised token", localdevice.DeviceHint(pkcs11.ErrNoSerial)
}

const noTokenHint = "plug in the token; if its module uses card readers, check them with nodectl device doctor"

func checkToken(t pkcs11.Found) Finding {
	f := Finding{"token", VerdictOK,
		fmt.Sprintf("%q, serial %s, PIN %s, SO-PIN %s", t.Token, t.Serial, t.PIN, t.SOPIN), ""}
	switch {
	case t.Why != "":
		f.Verdict, f.What, f.Fix = VerdictWarning,
			fmt.Sprintf("the token in slot %d does not respond: %s", t.Slot, t.Why), "unplug and reconnect the token"
	case t.WrapsNothing: // the token has no supported mechanism for wrapping keys
		f.Verdict, f.What, f.Fix = VerdictWarning,
			fmt.Sprintf("%q, serial %s: %v", t.Token, t.Serial, hsm.ErrWrapsNothing)+
				devicekind.CardAdvice(t.Manufacturer),
			localdevice.DeviceHint(hsm.ErrWrapsNothing)
	case t.SOPIN == pkcs11.PINLocked:
		f.Verdict, f.Fix = VerdictWarning, localdevice.DeviceHint(hsm.ErrSOPINBlocked)
	case t.PIN == pkcs11.PINLocked:
		f.Verdict, f.Fix = VerdictWarning, localdevice.DeviceHint(hsm.ErrPINBlocked)
	case t.PIN == pkcs11.PINMissing:
		f.Verdict, f.Fix = VerdictWarning, localdevice.DeviceHint(hsm.ErrNotInitialised)
	case t.PIN == pkcs11.PINLow || t.PIN == pkcs11.PINLast:
		f.Verdict, f.Fix = VerdictWarning, restoreTriesHint
	}
	return f
}
