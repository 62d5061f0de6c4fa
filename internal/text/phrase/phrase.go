// Package phrase defines the parts of messages that released programs recognise by their text.
//
// These constants are part of the protocol and must never change, although the rest of a message may be reworded.
// The code that writes a message and the code that matches it (mostly package causes) use the same constant. A
// Prefix must begin its message, and a Suffix must end it. For a new distinction, add an api.Cause instead.
//
// Released programs also rely on two properties of messages:
//
//   - An error about a conflicting ceremony contains the full ID of that ceremony.
//   - A status warning that backups or an audit sink are failing does not contain the word "nodectl", whereas
//     every other warning on those two topics does.
package phrase

// Phrases in the errors that a node returns to its callers.
const (
	UnknownRoute     = "no such route"
	UnknownParameter = "unknown query parameter"
	// CreateDKEK occurs in an error with the code no_dkek only if the DKEK has yet to be created.
	CreateDKEK = "dkek create"
	// KeyForbidsPrefix begins an error with the code not_allowed if, and only if, the key itself forbids the request.
	KeyForbidsPrefix = "key "
	// KeyUnchangedSuffix and ClientNotListedSuffix follow "key NAME".
	KeyUnchangedSuffix    = " already has these clients and copies"
	ClientNotListedSuffix = " is only for the clients that its policy names, and this client is not one of them"
)

// Phrases in the status of a node or a device, and in warnings.
const (
	Starting        = "it is starting"
	DeviceStorage   = "device storage failed"
	DeviceInUse     = "device is in use by another process"
	EscrowDuePrefix = "people have files of the DKEK that is replaced, so nodectl dkek rekey stops"
	// AddLoginAgain occurs in a warning about a login only if its definition is unusable, not if its issuer fails.
	AddLoginAgain = "add it again"
	// SealBesideDevice is a weakness of a software device. It is stored in the replicated state.
	SealBesideDevice = "one disk is the DKEK: the seal secret lies beside the device file"
	// PINExtractsKeys is a weakness of a model of card. It is stored in the replicated state.
	PINExtractsKeys = "the PIN alone takes every key out of this card"
	// PINExportUntested is the end of the stored weakness of a card that had keys when it was enrolled.
	PINExportUntested = "the protection of its keys is unknown: " +
		"not tried whether the PIN alone takes keys out of this card"
)

// Phrases in the reports that members send to each other.
const (
	AlteredEntryPrefix      = "the host's log gave Replica.Apply an entry that is no command"
	NoSpacePrefix           = "no room for "
	WriteErrorPrefix        = "trouble writing "
	ReceivingSnapshotPrefix = "receiving a snapshot from the leader"
	SinkFailure             = "a required audit sink does not take records"
	// SinkFailureWithHint is the longer text that members of 0.3.0 and 0.4.0 match.
	SinkFailureWithHint = SinkFailure + ": nodectl cluster diagnose says why"
)

// Phrases in the description of a ceremony.
const (
	// WrongKCVPrefix begins the detail of a ceremony whose shares yielded the wrong key check value.
	WrongKCVPrefix = "wrong check value: "
	// EscrowSharingPrefix begins the detail of a completed escrow. The sharing's hash and a comma follow.
	EscrowSharingPrefix = "sharing "
	// ReplaceDKEK is the action of the reshare that begins a rekey.
	ReplaceDKEK = "replace the DKEK"
)
