package localdevice

import (
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// HardwareBuildHint explains how to get the hardware drivers. It does not suggest a plain "go build",
// which produces a binary that does not wipe secrets.
const HardwareBuildHint = "install the package keycustodian-hardware, or run make build-hardware"

// deviceHints holds the hints for errors from a device that a command has opened directly. The first match
// wins.
var deviceHints = []struct {
	err  error
	hint string
}{
	{drivers.ErrNoHardware, "use the build with the hardware drivers: " + HardwareBuildHint},
	{pcsc.ErrNoService, "start pcscd: systemctl enable --now pcscd.socket; " +
		"if it is not installed: apt-get install pcscd libccid"},
	{pcsc.ErrRefused, "allow this user in a polkit rule; for the node's user, install or reinstall the package " +
		"keycustodian-hardware, which provides /usr/share/polkit-1/rules.d/60-keycustodian.rules"},
	{pcsc.ErrNoReader, NoReaderHint},
	{pcsc.ErrSilent, "remove and reinsert the card, then try again; " +
		"nodectl device info shows whether the operation took effect"},
	{pkcs11.ErrModule, "check the PKCS#11 module: nodectl device doctor --module PATH"},
	{pkcs11.ErrAmbiguous, "add the token's serial number to the URI; " +
		"to find it, run nodectl device list --local --module PATH"},
	{pkcs11.ErrNotInFolder, "compare the URI with the output of nodectl device list --local --module PATH; " +
		"if the token is in another directory, " + OtherTokenDirHint},
	{pkcs11.ErrNoSerial, "initialise the token once with the vendor's tool, " +
		"such as softhsm2-util --init-token --free --label NAME"},
	{pkcs11.ErrSilent, "check that the token is connected: nodectl device doctor --module PATH; " +
		"nodectl device info shows whether the operation took effect"},
	{hsm.ErrWrapsNothing, "use a device that can wrap keys"},
	{hsm.ErrInUse, "a node or another program has the device open: " +
		"query the node over its socket (nodectl --addr unix:/run/keycustodian/socket device info), " +
		"or stop it first (systemctl stop keycustodian)"},
	{hsm.ErrDefaultPIN, "choose another PIN; if the device still has the default, change it first: " +
		"nodectl device pin change --device URI (with --so for the SO-PIN). " +
		"In a YubiHSM, replace the factory's authentication key with Yubico's tool"},
	{hsm.ErrSOPINBlocked, "replace the device: prepare a blank one (docs/repair/repair-device.md), " +
		"then run nodectl device replace --node NODE --reason TEXT"},
	{hsm.ErrPINBlocked, "set a new PIN with the SO-PIN: nodectl device pin unblock --device URI"},
	{hsm.ErrBadPINFormat, "use a PIN in the format that the device requires; nothing was sent to the device"},
	{hsm.ErrFewTries, "log in with the correct PIN first, which resets the retry counter"},
	{hsm.ErrNotInitialised, "run nodectl device init --device URI; " +
		"for a member's device, use nodectl cluster setup or device replace instead"},
	{hsm.ErrSharesMissing, "load the DKEK with nodectl cluster setup or device replace, never by hand; " +
		"for a test device, use nodectl device enroll --scratch"},
	{hsm.ErrTooManyShares, "the device already has a complete DKEK; " +
		"to load a different one, reinitialise the device, which deletes its keys"},
	{hsm.ErrNoBackup, reinitialiseHint},
	{hsm.ErrFull, "list the device's keys with nodectl device objects --device URI, and delete other programs' " +
		"unneeded keys with those programs; a node frees space among its own keys automatically"},
	{hsm.ErrWrongDKEK, "compare the key check values (KCV) shown by " +
		"nodectl device info --device URI --pin-source SOURCE and nodectl dkek status"},
	{hsm.ErrBadBlob, "fetch the wrapped key again: this copy is modified or truncated"},
	{hsm.ErrUnsupported, "list what the device supports: nodectl device mechanisms --device URI"},
	{hsm.ErrWrongState, "check the device's state: nodectl device info --device URI; " + reinitialiseHint},
	{hsm.ErrNotLoggedIn, "try again with the device's current PIN; another program has changed the PIN or logged out"},
	{hsm.ErrGone, "plug in the device, then check it with nodectl device doctor"},
}

// ReplaceCommand erases a member's device, and loads the cluster's DKEK and keys into it.
const ReplaceCommand = "nodectl device replace --node NODE --reason TEXT"

// reinitialiseHint is the hint for a device that must be erased, and that may be a member's.
const reinitialiseHint = "to reinitialise a member's device, run " + ReplaceCommand +
	"; for any other, run nodectl device init --device URI, which deletes its keys"

// OtherTokenDirHint is the hint for a SoftHSM2 token that is in a different token directory.
const OtherTokenDirHint = "select that directory's configuration file, " +
	"both here and in the node's service: export SOFTHSM2_CONF=FILE"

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

const wrongPINHint = "check how many tries are left before you try again: nodectl device info --device URI; " +
	"a successful login restores PIN tries, but SO-PIN tries are never restored"

// NoReaderHint is the hint for a machine without a card reader.
const NoReaderHint = "plug in the token or card reader, check that lsusb lists it, then run systemctl restart pcscd"

// MissingDirHint is the hint for a software device whose directory does not exist.
const MissingDirHint = "create or mount the directory in the device's URI, or correct the URI"
