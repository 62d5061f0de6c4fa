package api

import "github.com/keycustodian/keycustodian/internal/pki/tobesigned"

// A key's approval rule can require approvals for each signature, which a ceremony collects. The ceremony request
// contains only a digest, from which approvers cannot see what would be signed. The requester can therefore attach
// the message itself.

// MaxAttached is the maximum size in bytes of the message that a sign request can attach for its approvers.
const MaxAttached = tobesigned.MaxSize

// Attach specifies which kinds of message a caller attaches to a sign request, so that approvers can see what would
// be signed. The message is sent only after a node has responded that approvals are missing.
type Attach string

// These are the values of [Attach]. The empty string is equivalent to AttachKnown.
const (
	// AttachKnown attaches the signed part of an X.509 certificate, CRL or certificate request, an SSH
	// certificate, an SSH signature and an SSH login.
	AttachKnown Attach = "known"
	// AttachAll attaches any kind of message.
	AttachAll Attach = "all"
	// AttachNone attaches nothing.
	AttachNone Attach = "none"
)

// Permits reports whether message may be attached. It is false if message is empty or larger than [MaxAttached].
func (a Attach) Permits(message []byte) bool {
	if len(message) == 0 || len(message) > MaxAttached {
		return false
	}
	switch a {
	case AttachAll:
		return true
	case AttachKnown, "":
		return tobesigned.Describe(message).Kind != tobesigned.Other
	}
	return false
}

// AttachedQuery requests the message that was attached to a sign request.
type AttachedQuery struct {
	// ID is the ceremony's ID or a unique prefix of it.
	ID string `query:"id"`
}

// Attached is the message that the requester of a ceremony wants to sign, as the node reports it. Verify it by
// comparing its digest with the digest in the ceremony request (the Open field of Ceremony).
type Attached struct {
	// Message is omitted if the requester attached nothing, the ceremony has ended, or no reachable
	// node has the message.
	Message []byte `json:"message,omitempty"`
}
