// Package devicekind describes the traits that all devices of one kind, that is, of one driver, have in common.
//
// Code outside the drivers tests a field of [Traits] instead of comparing kind names. [Named] and [OfURI] look up the
// traits by the kind's name, because that is available even if the device is not open or belongs to another member.
// Properties that vary between devices of the same kind are in hsm.Capabilities.
package devicekind

import (
	"maps"
	"slices"
	"strings"
)

// TakesNoDKEK is a prefix of the text in which a driver reports a device's weakness. It means that the device works
// now, but that the driver would refuse to load a DKEK (device key encryption key) into it once it has been erased.
// The reason follows the prefix.
const TakesNoDKEK = "it cannot be given a DKEK again: "

// Host takes the place of a kind in the signed statement of a node that combines shares in its own memory.
const Host = "host"

// Traits describes a kind of device. The zero value describes hardware that needs no special treatment.
type Traits struct {
	// Software means that the keys and the DKEK are held in the host's memory. If the URI has a path, they are
	// also stored in that file, which no other program uses.
	Software bool

	// DetectsAESSize means that the device can determine from a wrapped key alone whether it contains an AES-192 or
	// an AES-256 key.
	DetectsAESSize bool

	// Module means that the device is accessed through a PKCS #11 module, which also reports the status of its PINs.
	Module bool

	// SharedWithOthers means that other programs may have initialised the device. Their objects are preserved if the
	// URI has initialised=yes. For this kind, the state hsm.NoBackup means only that the driver's record of the DKEK
	// is missing from the device, for example because another program initialised it.
	SharedWithOthers bool

	// MayLackWrapping means that the device must be probed with hsm.Trier to determine whether it can hold a DKEK.
	MayLackWrapping bool

	// HostKeepsShares means that the driver collects the DKEK shares in the host's memory. Only the process that
	// initialised the device can therefore import them.
	HostKeepsShares bool

	// FixedTries means that the number of wrong PINs that block the device cannot be chosen at initialisation.
	FixedTries bool

	// ChecksSOPINWhenBlank means that a wrong SO-PIN (security officer's PIN) may use up an attempt even if the
	// device is blank.
	ChecksSOPINWhenBlank bool

	// MayClearDKEK means that the device must be tested to determine whether someone with the user PIN can replace
	// the DKEK. See hsm.DKEKClearer.
	MayClearDKEK bool

	// Attests means that the device signs an attestation when it generates a key pair. See hsm.Attestation.
	Attests bool
}

// traitsByKind has an entry for each driver in hsm/drivers. The key is the value of hsm.Info.Kind, which is also the
// scheme of the driver's URIs.
var traitsByKind = map[string]Traits{
	"soft":          {Software: true, DetectsAESSize: true},
	"smartcard-hsm": {MayClearDKEK: true, Attests: true},
	"pkcs11": {
		Module: true, SharedWithOthers: true, MayLackWrapping: true, HostKeepsShares: true,
		FixedTries: true, ChecksSOPINWhenBlank: true,
	},
}

// Names returns the sorted names of the built-in kinds.
func Names() []string { return slices.Sorted(maps.Keys(traitsByKind)) }

// Named returns the traits of the named kind. It returns the zero value for an unknown kind, such as that of a
// program's custom driver.
func Named(kind string) Traits { return traitsByKind[kind] }

// OfURI returns the traits of the device that uri names, or the zero value if the scheme is missing or unknown.
func OfURI(uri string) Traits {
	if scheme, _, found := strings.Cut(uri, ":"); found {
		return traitsByKind[scheme]
	}
	return Traits{}
}

// EscapedPath returns the file path in a software device's URI, without decoding percent escapes. It returns "" for an
// in-memory device and for other kinds of device.
func EscapedPath(uri string) string {
	if !OfURI(uri).Software {
		return ""
	}
	_, rest, _ := strings.Cut(uri, ":")
	path, _, _ := strings.Cut(rest, "?")
	return path
}

// CardAdvice returns a clause to append to the report that a PKCS #11 token cannot wrap keys, if the token is a
// SmartCard-HSM behind OpenSC's module. For any other token it returns "". maker contains the token's manufacturer.
func CardAdvice(maker string) string {
	if !strings.Contains(maker, "CardContact") {
		return ""
	}
	return "; for this card, use the URI smartcard-hsm:serial=SERIAL"
}
