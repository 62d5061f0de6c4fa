// Package causes tells why a request failed, or why a node warns, without depending on the wording of a message. Its
// API may change in any release.
//
// A node sets an [api.Cause] where an error or a warning arises, and clients read only that cause. The exception is
// text in the replicated state: the refusals of the state machine, the weaknesses of devices, and the details of
// ceremonies and audit records. Their formats have no field for a cause, so this package classifies them by the
// constants in package phrase, from which they are also written.
package causes

import (
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
)

// FromError returns the cause of the [api.Error] in err's chain, or "".
func FromError(err error) api.Cause {
	if e, ok := errors.AsType[*api.Error](err); ok {
		return e.Cause
	}
	return ""
}

// FromRefusal returns the cause of a refusal by the state machine, or "" if it has none. A refusal is stored as the
// result of its request, and has only a code and a message.
func FromRefusal(code api.Code, message string) api.Cause {
	subject, isAboutKey := strings.CutPrefix(message, phrase.KeyPrefix)
	nameEnd := strings.IndexByte(subject, ' ') // a key's name has no spaces
	if !isAboutKey || nameEnd < 0 {
		return ""
	}
	predicate := subject[nameEnd:]
	forbids := strings.HasPrefix(predicate, phrase.KeyUsageInfix) ||
		predicate == phrase.ClientNotListedSuffix || predicate == phrase.LoginNotAdmittedSuffix
	switch {
	case code == api.CodeNotAllowed && forbids:
		return api.CauseKeyForbids
	case code == api.CodeExists && predicate == phrase.KeyUnchangedSuffix:
		return api.CauseKeyUnchanged
	}
	return ""
}

// hintSeparator precedes the hint in the message of an error that one node sends to another. Their protocol has no
// field for a hint, and a node that does not split the message shows all of it.
const hintSeparator = "; hint: "

// JoinHint returns the message under which an error is sent to another node. The hint may be empty. The message can
// quote what a user typed, so any separator in it is altered.
func JoinHint(message, hint string) string {
	message = strings.ReplaceAll(message, hintSeparator, ", hint: ")
	if hint == "" {
		return message
	}
	return message + hintSeparator + hint
}

// SplitHint is the inverse of [JoinHint].
func SplitHint(joined string) (message, hint string) {
	message, hint, _ = strings.Cut(joined, hintSeparator)
	return message, hint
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

// IsWrongKCV reports whether the detail of a failed ceremony states that the shares yielded a DKEK with the wrong
// key check value (KCV).
func IsWrongKCV(detail string) bool { return strings.HasPrefix(detail, phrase.WrongKCVPrefix) }

// EscrowSharingHash returns the hash of the sharing that a completed escrow ceremony recorded in its Detail.
func EscrowSharingHash(escrow api.Ceremony) string {
	hash, _, _ := strings.Cut(strings.TrimPrefix(escrow.Detail, phrase.EscrowSharingPrefix), ",")
	return hash
}

// MentionsCeremony reports whether the message of err contains a ceremony's ID, as it does when a request
// conflicts with that ceremony. err must not be nil.
func MentionsCeremony(err error, id string) bool { return strings.Contains(err.Error(), id) }

// RecordsShareFile reports whether an audit record states that the share file with this hash was written.
func RecordsShareFile(r api.AuditRecord, hash string) bool {
	return r.Action == "file.written" && slices.Contains(strings.Fields(r.Detail), hash)
}
