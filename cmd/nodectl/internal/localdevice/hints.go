package localdevice

import (
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// hardwareBuildHint explains how to get the hardware drivers. It does not suggest a plain "go build",
// which produces a binary that does not wipe secrets.
const hardwareBuildHint = "install the package keycustodian-hardware, or make build-hardware"

// deviceHints holds the hints for errors from a device that a command has opened directly. The first match
// wins. docs/repair/repair-device.md#errors has the same list.
var deviceHints = []struct {
	err  error
	hint string
}{
	{drivers.ErrNoHardware, "use the build with the hardware drivers: " + hardwareBuildHint},
	{pcsc.ErrNoService, "start it: systemctl enable --now pcscd.socket; where it is not installed: apt-get install pcscd libccid"},
	{pcsc.ErrRefused, "let this user use it: install -m 644 docs/examples/keycustodian-pcsc.rules /etc/polkit-1/rules.d/60-keycustodian.rules"},
	{pcsc.ErrNoReader, noReaderHint},
	{pcsc.ErrSilent, "pull the card, put it back, and run it again; nodectl device info shows what it did meanwhile"},
	{pkcs11.ErrModule, "see what is wrong with it: nodectl device doctor --module PATH"},
	{pkcs11.ErrAmbiguous, "name one by its serial: nodectl device list --local --module PATH"},
	{pkcs11.ErrNotInFolder,
		"compare the URI with the tokens that are there: nodectl device list --local --module PATH; if yours is in another folder, " + otherTokenDirHint},
	{pkcs11.ErrNoSerial, "initialise it once with its maker's tool: softhsm2-util --init-token --free --label NAME"},
	{pkcs11.ErrSilent, "see whether it is there: nodectl device doctor --module PATH; nodectl device info shows what it did meanwhile"},
	{hsm.ErrWrapsNothing, "name it by smartcard-hsm:serial=SERIAL, as nodectl device list --local shows it; if it is no SmartCard-HSM, take another token"},
	{hsm.ErrInUse, "a node or another program has it: ask the node over its socket (nodectl device info), or stop it first (systemctl stop keycustodian)"},
	{hsm.ErrDefaultPIN, "set one of your own first: nodectl device pin change --device URI (with --so for the SO-PIN)"},
	{hsm.ErrSOPINBlocked, "replace the device: put in a blank one, then nodectl device replace --node NODE --reason TEXT"},
	{hsm.ErrPINBlocked, "set a new PIN with the SO-PIN: nodectl device pin unblock --device URI"},
	{hsm.ErrBadPINFormat, "give one of the form that the device takes: nothing was sent"},
	{hsm.ErrFewTries, "log in with the right PIN first, which restores the tries"},
	{hsm.ErrNotInitialised,
		"initialise it: nodectl device init --device URI; the device of a member is initialised by nodectl dkek create, dkek import or device replace"},
	{hsm.ErrSharesMissing,
		"the DKEK is put in by nodectl dkek create, dkek import or device replace, never by hand; " +
			"for a device to try things on: nodectl device enroll --scratch"},
	{hsm.ErrTooManyShares, "the DKEK is complete; for another one initialise the device again"},
	{hsm.ErrNoBackup, "initialise it again, which deletes its keys: nodectl device init --device URI"},
	{hsm.ErrFull, "see what is on it: nodectl device objects --device URI. A node makes room for its own keys; " +
		"delete the keys of other programs with those programs"},
	{hsm.ErrWrongDKEK, "compare check values: nodectl device info --device URI --pin-source SOURCE, and nodectl dkek status"},
	{hsm.ErrBadBlob, "fetch the wrapped key again: it was changed or cut short"},
	{hsm.ErrUnsupported, "see what it can do: nodectl device mechanisms --device URI"},
	{hsm.ErrWrongState, "see how it is: nodectl device info --device URI; initialising it again deletes its keys: nodectl device init --device URI"},
	{hsm.ErrNotLoggedIn, "run it again with the device's present PIN; another program has changed it or logged out"},
	{hsm.ErrGone, "plug it in, and see nodectl device doctor"},
}

// otherTokenDirHint is the hint for a SoftHSM2 token that is in a different token directory.
const otherTokenDirHint = "name the configuration file for that folder, also in the node's service: export SOFTHSM2_CONF=FILE"

// DeviceHint returns the hint for a device's error, or "".
func DeviceHint(err error) string {
	for _, entry := range deviceHints {
		if errors.Is(err, entry.err) {
			return entry.hint
		}
	}
	var wrongPIN *hsm.PINError
	if errors.As(err, &wrongPIN) {
		return wrongPINHint
	}
	return ""
}

const wrongPINHint = "see how many tries are left before you try again: nodectl device info --device URI; " +
	"the right PIN restores them, but nothing restores those of the SO-PIN"
