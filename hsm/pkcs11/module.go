//go:build pkcs11

package pkcs11

import (
	"debug/elf"
	"fmt"
	"os"
	"runtime"
	"strings"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
)

// vendorEnvVars lists the environment variables from which vendors' modules read their configuration. They are
// passed to the helper, the child process in which the driver runs the module.
var vendorEnvVars = []string{
	"HOME", "PATH", "LD_LIBRARY_PATH", "XDG_CONFIG_HOME", "XDG_RUNTIME_DIR",
	"SOFTHSM2_CONF", "KRYOPTIC_CONF", "OPENSC_CONF", "PCSCLITE_CSOCK_NAME",
	"YUBIHSM_PKCS11_CONF", "P11NETHSM_CONFIG_FILE",
	"ChrystokiConfigurationPath", "CS_PKCS11_R3_CFG", "CS_PKCS11_R2_CFG",
	"NFAST_HOME", "NFAST_NFKM_TOKENSFILE", "CKNFAST_LOADSHARING", "CKNFAST_OVERRIDE_SECURITY_ASSURANCES",
	"CKNFAST_FAKE_ACCELERATOR_LOGIN", "CKNFAST_NO_ACCELERATOR_SLOTS", "CKNFAST_NO_UNWRAP",
	"TPM2_PKCS11_STORE", "TPM2_PKCS11_TCTI", "TPM2_PKCS11_BACKEND",
	"P11_KIT_SERVER_ADDRESS", "PKCS11_PROXY_SOCKET",
}

// loadModule loads a vendor's shared library. The binding does not report the dynamic linker's error, so
// loadModule first checks the file for common problems, to return a useful message.
func loadModule(path string) (*pkcs11.Ctx, error) {
	refuse := func(why string) error { return fmt.Errorf("%s: %w: %s", path, ErrModule, why) }
	file, err := os.Stat(path)
	switch {
	case err != nil:
		return nil, refuse(err.Error())
	case !file.Mode().IsRegular():
		return nil, refuse("it is not a regular file; specify the path of the vendor's shared library")
	}
	if runtime.GOOS == "linux" {
		library, err := elf.Open(path)
		if err != nil {
			return nil, refuse("it is not a shared library: " + err.Error())
		}
		library.Close()
	}

	module := pkcs11.New(path)
	if module == nil {
		return nil, refuse("the library cannot be loaded or has no C_GetFunctionList: check it with ldd, " +
			"and check that it is built for this machine")
	}
	return module, nil
}

// initModule initialises or reinitialises a module, which discards its sessions and its cached token state.
func initModule(module *pkcs11.Ctx) error {
	_ = module.Finalize() // fails harmlessly if the module is not initialised
	if err := module.Initialize(); err != nil && !isCode(err, pkcs11.CKR_CRYPTOKI_ALREADY_INITIALIZED) {
		return fmt.Errorf("C_Initialize: %w: %v", ErrModule, err)
	}
	return nil
}

// findToken returns the PKCS#11 slot ID of the token that matches o. It fails unless exactly one does.
func findToken(module *pkcs11.Ctx, o Options) (slot uint, err error) {
	ids, err := module.GetSlotList(true) // only slots that contain a token
	if err != nil {
		return 0, fmt.Errorf("C_GetSlotList: %w: %v", ErrModule, err)
	}
	var all, matching []string
	for _, id := range ids {
		info, err := module.GetTokenInfo(id)
		if err != nil {
			all = append(all, fmt.Sprintf("slot %d: %v", id, err))
			continue
		}
		name := fmt.Sprintf("%q, serial %q, %q of %q in slot %d",
			trimPadding(info.Label), serialOf(id, info), trimPadding(info.Model), trimPadding(info.ManufacturerID), id)
		all = append(all, name)
		if o.matches(id, info) {
			slot = id
			matching = append(matching, name)
		}
	}

	// SoftHSM2 finds its tokens through a configuration file, so report which file it read, and why.
	goneErr, configNote := hsm.ErrGone, ""
	if IsSoftHSM(o.Module) {
		path, why := SoftHSMConfiguration(os.Getenv,
			func(path string) bool { _, err := os.Stat(path); return err == nil })
		goneErr, configNote = ErrNotInFolder, fmt.Sprintf("; SoftHSM2 read %s, %s", path, why)
	}
	switch {
	case len(matching) > 1:
		return 0, fmt.Errorf("%s: %w; specify one by its serial: %s",
			o.Module, ErrAmbiguous, strings.Join(matching, "; "))
	case len(matching) == 0 && len(all) == 0:
		return 0, fmt.Errorf("%s: %w: the module reports no tokens%s", o.Module, goneErr, configNote)
	case len(matching) == 0:
		return 0, fmt.Errorf("%s: %w: no token matches the URI; found: %s%s",
			o.Module, goneErr, strings.Join(all, "; "), configNote)
	}
	return slot, nil
}

// serialOf returns the identifier by which the driver reconnects to a token: its serial number, or
// LABEL@SLOT if it has none. The result is empty if the token has no serial and was never initialised.
func serialOf(slot uint, info pkcs11.TokenInfo) string {
	if serial := trimPadding(info.SerialNumber); serial != "" || info.Flags&pkcs11.CKF_TOKEN_INITIALIZED == 0 {
		return serial
	}
	return fmt.Sprintf("%s@%d", trimPadding(info.Label), slot)
}

// matches reports whether o selects the token in the PKCS#11 slot id.
func (o Options) matches(id uint, info pkcs11.TokenInfo) bool {
	serial := serialOf(id, info)
	if serial == "" && o.SlotID == nil { // skip the placeholder slot in which SoftHSM creates its next token
		return false
	}
	if o.SlotID != nil && *o.SlotID != id {
		return false
	}
	selects := func(want, got string) bool { return want == "" || want == trimPadding(got) }
	return selects(o.Serial, serial) && selects(o.Token, info.Label) &&
		selects(o.Manufacturer, info.ManufacturerID) && selects(o.Model, info.Model)
}

// slots returns the effective value of o.Slots, the limit on stored keys. These slots are unrelated to PKCS#11 slots:
// they are the numbers, from 1 to lastHostSlot, by which the program that uses the driver refers to its keys.
func (o Options) slots() int {
	if o.Slots < 1 || o.Slots > lastHostSlot {
		return lastHostSlot
	}
	return o.Slots
}

// trimPadding removes the trailing spaces and NUL bytes from a fixed-length PKCS#11 string. It also removes leading
// NUL bytes, which wolfPKCS11 puts into its serial and a URI cannot contain. Leading spaces stay, because they are
// part of the serial by which a cluster knows a token.
func trimPadding(s string) string { return strings.TrimLeft(strings.TrimRight(s, " \x00"), "\x00") }
