package fsm

import (
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// A lastingEffect is a type of change that stays in effect when the operator who made it is removed,
// such as an exported key or a relaxed limit. The remaining operators may want to review and undo such
// changes, so [LastingChanges] searches the audit records for them.
//
// Each kind of command declares its effects in [kindSpecs]. An audit record is matched to an effect by
// its action. The record's target ([AuditRecord.Target]) names what was changed, such as a client or a key.
type lastingEffect struct {
	// name describes the effect to the user. If it is empty, LastingChanges does not report the effect.
	name string
	// auditActions are the values of [AuditRecord.Action] that indicate the effect.
	auditActions []string
	// cause selects the advice on what to do if the change is unwanted.
	cause cause.Kind
	// stillApplies reports whether the change in an audit record may still be in effect. If it is nil,
	// the change is assumed to be.
	stillApplies func(*View, *AuditRecord) bool
	// newestOnly is set if each change supersedes the earlier ones to the same target. Only the newest
	// record for a target is then considered, even if someone else caused it.
	newestOnly bool
}

// Effects that LastingChanges does not report.
var (
	// effectNone is for commands that leave nothing to review. Most are commands that a node issues by
	// itself, or steps of a ceremony. A removed operator leaves no ceremony unfinished, because the
	// removal cancels all open ones.
	effectNone = &lastingEffect{}

	// effectAttributedInRow is for changes whose author is stored in the affected row, as an
	// [Attribution]. They can be found without the audit records.
	effectAttributedInRow = &lastingEffect{
		auditActions: []string{"token create", "member add", "client add", "client accept", "key accept deletion"},
	}
)

// Effects on the cluster.
var (
	// effectApprovedChange is a change that a ceremony made. It is attributed to the operator who
	// requested the ceremony.
	effectApprovedChange = &lastingEffect{
		name:         "approved change",
		auditActions: []string{"operator add", "operator remove", "policy change", "key rule", "key set"},
		cause:        cause.UnwantedApprovedChange,
	}
	effectMemberRemoved = &lastingEffect{
		name:         "removed member",
		auditActions: []string{"member remove"},
		cause:        cause.UnwantedMemberRemoval,
	}
	// effectDeviceRetired is an operator's claim that a device was wiped, is lost or is being kept.
	effectDeviceRetired = &lastingEffect{
		name:         "retired device",
		auditActions: []string{"device erased", "device lost", "device kept"},
		cause:        cause.UnwantedDeviceRetirement,
	}
)

// Effects on clients.
var (
	effectClientRemoved = &lastingEffect{
		name:         "removed client",
		auditActions: []string{"client remove"},
		cause:        cause.UnwantedClientRemoval,
		stillApplies: targetClientMissing,
		newestOnly:   true,
	}
	effectClientPermissions = &lastingEffect{
		name:         "rights",
		auditActions: []string{"client set"},
		cause:        cause.UnwantedClientPermissions,
		stillApplies: targetClientExists,
	}
	effectClientLimit = &lastingEffect{
		name:         "limit",
		auditActions: []string{"client limit", "client unlimit"},
		cause:        cause.UnwantedClientLimit,
		stillApplies: targetClientExists,
	}
)

// Effects on keys and their versions.
var (
	effectVersionCreated = &lastingEffect{
		name:         "key",
		auditActions: []string{"key create", "key rotate"},
		cause:        cause.UnwantedKey,
		stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectVersionImported = &lastingEffect{
		name:         "import",
		auditActions: []string{"key import"},
		cause:        cause.UnwantedImport,
		stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectVersionExported = &lastingEffect{
		name:         "export",
		auditActions: []string{"key export"},
		cause:        cause.UnwantedExport,
		stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectVersionDisabled = &lastingEffect{
		name:         "disabled key",
		auditActions: []string{"key disable"},
		cause:        cause.UnwantedDisabling,
		stillApplies: targetVersionIn(Disabled),
	}
	effectVersionEnabled = &lastingEffect{
		name:         "enabled key",
		auditActions: []string{"key enable"},
		cause:        cause.UnwantedEnabling,
		stillApplies: targetVersionIn(Enabled),
	}
	effectVersionUndeleted = &lastingEffect{
		name:         "undeleted key",
		auditActions: []string{"key undelete"},
		cause:        cause.UnwantedUndeletion,
		stillApplies: targetVersionIn(Enabled, Disabled),
	}
	// effectDeletedByClient is a key deletion that a client requested. It is an effect of the operator
	// who gave that client its access, because LastingChanges also reports the changes by such clients.
	effectDeletedByClient = &lastingEffect{
		name:         "deleted key",
		auditActions: []string{"key delete"},
		cause:        cause.UnwantedDeletion,
		stillApplies: isPendingClientDeletion,
	}
	// effectDestroyWaived is a destruction that was declared complete although some devices had not
	// confirmed that they erased the key version.
	effectDestroyWaived = &lastingEffect{
		name:         "waiver",
		auditActions: []string{"key destroy except"},
		cause:        cause.UnwantedWaiver,
		stillApplies: targetVersionIn(DestroyedExcept),
	}
	effectKeyLabels = &lastingEffect{
		name:         "labels",
		auditActions: []string{"key labels"},
		cause:        cause.UnwantedKeyLabels,
		stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectKeyCertificate = &lastingEffect{
		name:         "certificate",
		auditActions: []string{"key certificate", "key certificate remove"},
		cause:        cause.UnwantedKeyCertificate,
		stillApplies: targetVersionIn(Enabled, Disabled),
		newestOnly:   true,
	}
	effectCertificateIssued = &lastingEffect{
		name:         "issued certificate",
		auditActions: []string{"certificate issue"},
		cause:        cause.UnwantedIssuance,
	}
	effectHoldReleased = &lastingEffect{
		name:         "released certificate",
		auditActions: []string{"certificate release"},
		cause:        cause.UnwantedHoldRelease,
	}
	effectKeyAttestation = &lastingEffect{
		name:         "attestation",
		auditActions: []string{"key attestation"},
		cause:        cause.UnwantedKeyAttestation,
		stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectKeySchedule = &lastingEffect{
		name:         "schedule",
		auditActions: []string{"key schedule"},
		cause:        cause.UnwantedKeySchedule,
		stillApplies: targetVersionIn(Enabled, Disabled, Pending), // a pending deletion can still be cancelled
		newestOnly:   true,
	}
)

// effectsByAction returns the effects of all kinds of command, indexed by audit action.
func effectsByAction() map[string]*lastingEffect {
	byAction := map[string]*lastingEffect{}
	for _, spec := range kindSpecs {
		for _, effect := range spec.effects {
			for _, action := range effect.auditActions {
				byAction[action] = effect
			}
		}
	}
	return byAction
}

// targetClientExists reports whether the client that an audit record refers to exists. Both the name
// and the fingerprint must match. Records from before command version 8 have no fingerprint
// attribute, and are matched by name alone.
func targetClientExists(v *View, record *AuditRecord) bool {
	fingerprint := subject.Value(record.Detail, "fingerprint") // an attribute in the detail text, or ""
	for client := range v.Clients() {
		if client.Name == record.Target && (fingerprint == "" || fingerprint == client.Fingerprint.String()) {
			return true
		}
	}
	return false
}

func targetClientMissing(v *View, record *AuditRecord) bool { return !targetClientExists(v, record) }

// targetVersionIn returns a stillApplies function that reports whether any of the key versions that an
// audit record refers to is in one of the given states.
func targetVersionIn(states ...VersionState) func(*View, *AuditRecord) bool {
	return func(v *View, record *AuditRecord) bool {
		return v.anyVersionMatches(record.Target, func(version *Version) bool {
			return slices.Contains(states, version.State)
		})
	}
}

// isPendingClientDeletion reports whether an audit record describes a deletion by a client that is
// still pending. Deletions by operators are excluded, because they are found through the
// [Attribution] in the version's row.
func isPendingClientDeletion(v *View, record *AuditRecord) bool {
	return v.anyVersionMatches(record.Target, func(version *Version) bool {
		deletion := version.Deleted
		return version.State == Pending && deletion.ByClient() && deletion.By.Fingerprint == record.Actor.Who
	})
}

// anyVersionMatches reports whether match returns true for any key version that target selects. The
// target is NAME for all versions of a key, NAME@N for one version, or NAME@RANGES for several, as in
// "db@1-3,7".
func (v *View) anyVersionMatches(target string, match func(*Version) bool) bool {
	name, selector, _ := strings.Cut(target, "@")
	key, ok := v.Key(name)
	if !ok {
		return false
	}
	if n, err := strconv.ParseUint(selector, 10, 64); err == nil {
		version, ok := v.Version(key.ID, n)
		return ok && match(version)
	}
	for version := range v.Versions(key.ID) {
		if (selector == "" || VersionRanges(selector).Has(version.N)) && match(version) {
			return true
		}
	}
	return false
}
