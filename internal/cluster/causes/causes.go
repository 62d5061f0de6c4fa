// Package causes is the one place that recognises a node's messages by their text. It prefers a code, but these have
// none: answers of nodes before 0.5.0, refusals and details that the replicated state stores, and what members tell
// each other, since they refuse unknown fields.
//
// The texts here are those that released programs write and match. They never change.
package causes

import (
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// FromError returns the cause of a node's refusal, or "".
func FromError(err error) api.Cause {
	switch e, ok := errors.AsType[*api.Error](err); {
	case !ok:
		return ""
	case e.Cause != "":
		return e.Cause
	case e.Code == api.CodeNotFound && strings.Contains(e.Message, "no such route"):
		return api.CauseUnknownRoute
	case e.Code == api.CodeBadRequest && strings.Contains(e.Message, "unknown query parameter"):
		return api.CauseUnknownParameter
	case e.Code == api.CodeNoDKEK && strings.Contains(e.Message, "dkek create"):
		return api.CauseDKEKNotCreated
	case e.Code == api.CodeNotAllowed && strings.HasPrefix(e.Message, "key "):
		return api.CauseKeyForbids
	case e.Code == api.CodeExists && strings.HasSuffix(e.Message, " already has these clients and copies"):
		return api.CauseKeyUnchanged
	}
	return ""
}

// FromDevice returns why a device cannot be used, or "".
func FromDevice(d api.DeviceDetails) api.Cause {
	switch {
	case d.Cause != "":
		return d.Cause
	case strings.Contains(d.Why, "device storage failed"):
		return api.CauseDeviceStorage
	case strings.Contains(d.Why, "device is in use by another process"):
		return api.CauseDeviceInUse
	}
	return ""
}

// FromWarning returns the cause of a warning, or "". sent is WarningCauses of the same answer. Only the warnings of a
// status have a topic.
func FromWarning(warningCauses map[string]api.Cause, topic api.Topic, text string) api.Cause {
	switch {
	case warningCauses != nil:
		return warningCauses[text]
	case strings.HasPrefix(text, "people have files of the DKEK that is replaced, so nodectl dkek rekey stops"):
		return api.CauseEscrowDue
	case topic == api.TopicBackup && !strings.Contains(text, "nodectl"):
		return api.CauseBackupFails
	case topic == api.TopicAudit && !strings.Contains(text, "nodectl"):
		return api.CauseSinkFails
	case topic == api.TopicLogin && !strings.Contains(text, "add it again"):
		return api.CauseJWKSFails
	}
	return ""
}

// IsMissingRemedy reports whether a warning is from a node that sends no causes, and names no command.
func IsMissingRemedy(status *api.Status, text string) bool {
	return status.WarningCauses == nil && !strings.Contains(text, "nodectl")
}

// IsStarting reports whether a node has yet to read its identity.
func IsStarting(n api.NodeStatus) bool {
	return n.Cause == api.CauseStarting || strings.Contains(n.Missing, "it is starting")
}

// IsAlteredEntry reports whether a member refused an entry because the host's log had altered it.
func IsAlteredEntry(message string) bool {
	return strings.HasPrefix(message, "the host's log gave Replica.Apply an entry that is no command")
}

// IsWriteFailure reports whether Missing in a member's report is about a file that it cannot write.
func IsWriteFailure(missing string) bool {
	return strings.HasPrefix(missing, "no room for ") || strings.HasPrefix(missing, "trouble writing ")
}

// IsReceivingSnapshot reports whether Missing in a member's report is the progress of a snapshot.
func IsReceivingSnapshot(missing string) bool {
	return strings.HasPrefix(missing, "receiving a snapshot from the leader")
}

// IsSinkFailure reports whether Missing in a member's report is about a required audit sink.
func IsSinkFailure(missing string) bool {
	return strings.Contains(missing, "a required audit sink does not take records")
}

// IsWrongKCV reports whether the detail of a failed ceremony says that the shares gave another DKEK.
func IsWrongKCV(detail string) bool { return strings.HasPrefix(detail, "wrong check value: ") }

// EscrowSharingHash returns the hash of the sharing that an escrow has recorded at its end.
func EscrowSharingHash(escrow api.Ceremony) string {
	hash, _, _ := strings.Cut(strings.TrimPrefix(escrow.Detail, "sharing "), ",")
	return hash
}

// ReplacesDKEK reports whether a ceremony is the reshare that begins a rekey.
func ReplacesDKEK(c api.Ceremony) bool { return c.ReplacesDKEK || c.Action == "replace the DKEK" }

// MentionsCeremony reports whether a refusal names the ceremony with this ID, as it does one that is in the way.
func MentionsCeremony(err error, id string) bool { return strings.Contains(err.Error(), id) }

// RecordsShareFile reports whether an audit record says that the share file with this hash was written.
func RecordsShareFile(r api.AuditRecord, hash string) bool {
	return r.Action == "file.written" && slices.Contains(strings.Fields(r.Detail), hash)
}
