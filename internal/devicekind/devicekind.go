// Package devicekind is the table of the kinds of device: what all devices of one driver have in common.
//
// Code outside the drivers asks for a trait, and does not compare the name of a kind. The traits go by that
// name because it is all that is known of a device that is not open, or that another member has. What
// differs between the devices of one kind is in hsm.Capabilities.
package devicekind

import (
	"maps"
	"slices"
	"strings"
)

// TakesNoDKEK begins the weakness of a device that works, but that its driver would refuse to fill again once it is
// erased. The reason follows.
const TakesNoDKEK = "it cannot be given a DKEK again: "

// Traits describe a kind of device. The zero value is hardware that needs no special treatment.
type Traits struct {
	// Software means that the keys and the DKEK are in the host's memory, and in a file that no other
	// program uses. The path of the URI names that file.
	Software bool
	// TellsAESSize means that the device finds out whether a bare blob holds an AES-192 or an AES-256 key.
	TellsAESSize bool
	// Module means that the device is reached through a PKCS#11 module, which also reports on its PINs.
	Module bool
	// SharedWithOthers means that other programs may have initialised the device. Their objects stay if the
	// URI has initialised=yes. The state hsm.NoBackup then only says that the device has no record of a DKEK.
	SharedWithOthers bool
	// MayLackWrapping means that only hsm.Trier can tell whether the device is able to hold a DKEK.
	MayLackWrapping bool
	// HostKeepsShares means that only the process that initialised the device can give it its shares.
	HostKeepsShares bool
	// FixedTries means that the device decides itself how many wrong PINs block it.
	FixedTries bool
	// ChecksSOPINWhenBlank means that a wrong SO-PIN may cost a try even on a blank device.
	ChecksSOPINWhenBlank bool
	// MayClearDKEK means that only a test can tell whether its user can exchange the DKEK: see hsm.DKEKClearer.
	MayClearDKEK bool
	// Attests means that the device signs a statement when it makes a key pair: see hsm.Attestation.
	Attests bool
}

// traitsByKind has a row for each driver of hsm/drivers. The name is hsm.Info.Kind, and the scheme of the driver's URIs.
var traitsByKind = map[string]Traits{
	"soft":          {Software: true, TellsAESSize: true},
	"smartcard-hsm": {MayClearDKEK: true, Attests: true},
	"pkcs11":        {Module: true, SharedWithOthers: true, MayLackWrapping: true, HostKeepsShares: true, FixedTries: true, ChecksSOPINWhenBlank: true},
}

// Names returns the names of all kinds, sorted.
func Names() []string { return slices.Sorted(maps.Keys(traitsByKind)) }

// Named returns the traits of a kind. A kind that a program has added itself has none.
func Named(kind string) Traits { return traitsByKind[kind] }

// OfURI returns the traits of the device that a URI names.
func OfURI(uri string) Traits {
	if scheme, _, found := strings.Cut(uri, ":"); found {
		return traitsByKind[scheme]
	}
	return Traits{}
}

// EscapedPath returns the path of a software device as its URI spells it. It returns "" for a device in
// memory, and for hardware.
func EscapedPath(uri string) string {
	if !OfURI(uri).Software {
		return ""
	}
	_, rest, _ := strings.Cut(uri, ":")
	path, _, _ := strings.Cut(rest, "?")
	return path
}
