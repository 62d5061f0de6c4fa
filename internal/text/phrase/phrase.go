// Package phrase defines the parts of messages that are data, and so cannot be reworded. Most are stored in the
// replicated state, in formats that have no field for a cause.
//
// The code that writes such a message and the code that reads it (mostly package causes) use the same constant. A
// Prefix must begin its message, and a Suffix must end it. For a new distinction, add a field or an api.Cause instead.
//
// A stored refusal that is caused by another ceremony contains the full ID of that ceremony.
package phrase

// Phrases in the refusals of the state machine. Each refusal consists of KeyPrefix, the name of a key, and one of the
// other phrases.
const (
	KeyPrefix = "key "
	// KeyUsageInfix is followed by the verbs that the key allows.
	KeyUsageInfix          = " can be used only for "
	KeyUnchangedSuffix     = " already has these clients and copies"
	ClientNotListedSuffix  = " is only for the clients that its policy names, and this client is not one of them"
	LoginNotAdmittedSuffix = " is restricted to specific clients, " +
		"so it cannot be used through a JWT login: use a listed client that has a key or a token"
)

// Phrases in the stored weakness of a device.
const (
	// SealBesideDevice is a weakness of a software device.
	SealBesideDevice = "one disk is the DKEK: the seal secret lies beside the device file"
	// PINExtractsKeys is a weakness of a model of card.
	PINExtractsKeys = "the PIN alone takes every key out of this card"
	// PINExportUntested is the end of the weakness of a card that had keys when it was enrolled.
	PINExportUntested = "the protection of its keys is unknown: " +
		"not tried whether the PIN alone takes keys out of this card"
)

// Phrases in the stored detail of a ceremony.
const (
	// WrongKCVPrefix begins the detail of a ceremony whose shares yielded the wrong key check value.
	WrongKCVPrefix = "wrong check value: "
	// EscrowSharingPrefix begins the detail of a completed escrow. The sharing's hash and a comma follow.
	EscrowSharingPrefix = "sharing "
)

// Phrases by which members classify each other's reports at command version 14, where a report has no cause.
const (
	DeviceStorage           = "device storage failed"
	DeviceInUse             = "device is in use by another process"
	NoSpacePrefix           = "no room for "
	WriteErrorPrefix        = "trouble writing "
	ReceivingSnapshotPrefix = "receiving a snapshot from the leader"
)
