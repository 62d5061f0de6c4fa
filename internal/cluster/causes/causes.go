// Package causes classifies a node's errors, warnings and other messages. It is the one place that matches them by
// their text. It prefers the machine-readable [api.Cause], but three kinds of message have none:
//
//   - responses from nodes older than 0.5.0;
//   - errors and details that are stored in the replicated state;
//   - messages between members, because members reject unknown fields.
//
// Package phrase defines the texts, because released programs write and match them too.
package causes

import (
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
)

// FromError returns the cause of the [api.Error] in err's chain, or "" if there is none or it is not recognised.
func FromError(err error) api.Cause {
	switch e, ok := errors.AsType[*api.Error](err); {
	case !ok:
		return ""
	case e.Cause != "":
		return e.Cause
	case e.Code == api.CodeNotFound && strings.Contains(e.Message, phrase.UnknownRoute):
		return api.CauseUnknownRoute
	case e.Code == api.CodeBadRequest && strings.Contains(e.Message, phrase.UnknownParameter):
		return api.CauseUnknownParameter
	case e.Code == api.CodeNoDKEK && strings.Contains(e.Message, phrase.CreateDKEK):
		return api.CauseDKEKNotCreated
	case e.Code == api.CodeNotAllowed && strings.HasPrefix(e.Message, phrase.KeyForbidsPrefix):
		return api.CauseKeyForbids
	case e.Code == api.CodeExists && strings.HasSuffix(e.Message, phrase.KeyUnchangedSuffix):
		return api.CauseKeyUnchanged
	}
	return ""
}

// FromDevice returns the reason why a device is unusable, or "" if no reason is recognised.
func FromDevice(d api.DeviceDetails) api.Cause {
	switch {
	case d.Cause != "":
		return d.Cause
	case strings.Contains(d.Why, phrase.DeviceStorage):
		return api.CauseDeviceStorage
	case strings.Contains(d.Why, phrase.DeviceInUse):
		return api.CauseDeviceInUse
	}
	return ""
}

// FromWeakness returns the cause of a device's weakness in the replicated state, or "" if it has none.
func FromWeakness(weakness string) api.Cause {
	if weakness == phrase.SealBesideDevice {
		return api.CauseSealSecretWeak
	}
	return ""
}

// IsInherentWeakness reports whether a device's weakness is a property of its model, which no setting can remove.
func IsInherentWeakness(weakness string) bool { return weakness == phrase.PINExtractsKeys }

// WithoutUntestedExport removes from a card's weakness the remark that exporting keys with the PIN was not tested.
// The test requires an empty card, so the owner of a card with keys could never clear a warning about it.
func WithoutUntestedExport(weakness string) string {
	return strings.TrimSuffix(strings.TrimSuffix(weakness, phrase.PINExportUntested), "; ")
}

// FromWarning returns the cause of the warning with the given text, or "" if it is not recognised. warningCauses is
// the WarningCauses field of the response that contained the warning. Only the warnings of an [api.Status] have a
// topic.
//
// If the node sent no causes, the cause is inferred from the text. Within a topic, a warning about an ongoing failure
// is recognised by the absence of the remedy that the other warnings suggest, such as a nodectl command.
func FromWarning(warningCauses map[string]api.Cause, topic api.Topic, text string) api.Cause {
	switch {
	case warningCauses != nil:
		return warningCauses[text]
	case strings.HasPrefix(text, phrase.EscrowDuePrefix):
		return api.CauseEscrowDue
	case topic == api.TopicBackup && !strings.Contains(text, "nodectl"):
		return api.CauseBackupFails
	case topic == api.TopicAudit && !strings.Contains(text, "nodectl"):
		return api.CauseSinkFails
	case topic == api.TopicLogin && !strings.Contains(text, phrase.AddLoginAgain):
		return api.CauseJWKSFails
	}
	return ""
}

// IsMissingRemedy reports whether a warning suggests no nodectl command and comes from a node that sent no causes.
func IsMissingRemedy(status *api.Status, text string) bool {
	return status.WarningCauses == nil && !strings.Contains(text, "nodectl")
}

// IsStarting reports whether a node is still starting, and has not yet read its identity.
func IsStarting(n api.NodeStatus) bool {
	return n.Cause == api.CauseStarting || strings.Contains(n.Missing, phrase.Starting)
}

// IsAlteredEntry reports whether message states that a member rejected a log entry because the Raft log of the
// host program, which embeds the node, had altered it.
func IsAlteredEntry(message string) bool {
	return strings.HasPrefix(message, phrase.AlteredEntryPrefix)
}

// IsWriteFailure reports whether a member cannot write a file. waitReason is the Missing field of the member's status,
// which describes what a sealed or unready node is waiting for.
func IsWriteFailure(waitReason string) bool {
	return strings.HasPrefix(waitReason, phrase.NoSpacePrefix) || strings.HasPrefix(waitReason, phrase.WriteErrorPrefix)
}

// IsReceivingSnapshot reports whether a member is receiving a snapshot. waitReason is as for [IsWriteFailure].
func IsReceivingSnapshot(waitReason string) bool {
	return strings.HasPrefix(waitReason, phrase.ReceivingSnapshotPrefix)
}

// IsSinkFailure reports whether a member's required audit sink is failing. waitReason is as for [IsWriteFailure].
func IsSinkFailure(waitReason string) bool {
	return strings.Contains(waitReason, phrase.SinkFailure)
}

// IsWrongKCV reports whether the detail of a failed ceremony states that the shares yielded a DKEK with the wrong
// key check value (KCV).
func IsWrongKCV(detail string) bool { return strings.HasPrefix(detail, phrase.WrongKCVPrefix) }

// EscrowSharingHash returns the hash of the sharing that a completed escrow ceremony recorded in its Detail.
func EscrowSharingHash(escrow api.Ceremony) string {
	hash, _, _ := strings.Cut(strings.TrimPrefix(escrow.Detail, phrase.EscrowSharingPrefix), ",")
	return hash
}

// ReplacesDKEK reports whether a ceremony is the reshare that begins a rekey.
func ReplacesDKEK(c api.Ceremony) bool { return c.ReplacesDKEK || c.Action == phrase.ReplaceDKEK }

// MentionsCeremony reports whether the message of err contains a ceremony's ID, as it does when a request
// conflicts with that ceremony. err must not be nil.
func MentionsCeremony(err error, id string) bool { return strings.Contains(err.Error(), id) }

// RecordsShareFile reports whether an audit record states that the share file with this hash was written.
func RecordsShareFile(r api.AuditRecord, hash string) bool {
	return r.Action == "file.written" && slices.Contains(strings.Fields(r.Detail), hash)
}
