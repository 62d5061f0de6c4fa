package api

import "github.com/keycustodian/keycustodian/internal/pki/tobesigned"

// MaxAttached is the most bytes that a request to sign can carry for its approvers.
const MaxAttached = tobesigned.MaxSize

// Attach says which bytes a caller hands to the approvers of a signature. They are sent only after a
// node has answered that approvals are missing.
type Attach string

// The values of Attach. The empty one means AttachKnown.
const (
	// AttachKnown attaches the signed part of an X.509 certificate, CRL or certificate request, an SSH
	// certificate, an SSH signature and an SSH login.
	AttachKnown Attach = "known"
	// AttachAll attaches any bytes.
	AttachAll Attach = "all"
	// AttachNone attaches nothing.
	AttachNone Attach = "none"
)

// Permits reports whether these bytes are attached.
func (a Attach) Permits(message []byte) bool {
	if len(message) == 0 || len(message) > MaxAttached {
		return false
	}
	return a == AttachAll || (a == AttachKnown || a == "") && tobesigned.Describe(message).Kind != tobesigned.Other
}

// AttachedQuery asks for the bytes that a request to sign has carried.
type AttachedQuery struct {
	// ID is the ceremony's ID or a unique prefix of it.
	ID string `query:"id"`
}

// Attached is what the caller of a ceremony wants to sign, by the node's word. Compare its digest with
// the one in the ceremony's Open.
type Attached struct {
	// Message is left out if the caller attached nothing, the ceremony has ended, or no node that
	// answers has the bytes.
	Message []byte `json:"message,omitempty"`
}
