package fsm

import (
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// lastingEffect is something that a command leaves behind, and that outlasts the removal of the operator who asked for it.
// Each row of the table of kinds names the effects of its kind, and [LastingChanges] lists them.
type lastingEffect struct {
	name         string   // for people; empty if LastingChanges does not list it
	auditActions []string // of the audit records that show it
	advice       string   // what to do if it is not wanted
	// stillApplies reports whether the state still has the effect of a record. It is nil if the state cannot tell.
	stillApplies func(*View, *AuditRecord) bool
	// newestOnly says that only the newest record of a target counts, whoever caused it.
	newestOnly bool
}

var (
	// effectNone is for what a node does by itself, and for the steps of a ceremony: a change of operators ends all ceremonies.
	effectNone = &lastingEffect{}
	// effectAttributedInRow is for what is listed by the [Act] in its row, which needs no audit record.
	effectAttributedInRow = &lastingEffect{auditActions: []string{"token create", "member add", "client add", "client accept", "key accept deletion"}}

	// effectApprovedChange is listed for the operator who asked for the ceremony.
	effectApprovedChange = &lastingEffect{
		name: "approved change", auditActions: []string{"operator add", "operator remove", "policy change", "key rule", "key set"},
		advice: "ask those who approved it, and change it back",
	}
	effectMemberRemoved = &lastingEffect{name: "removed member", auditActions: []string{"member remove"}, advice: "add a node, see docs/tasks/members.md#add-a-node"}
	effectDeviceRetired = &lastingEffect{name: "retired device", auditActions: []string{"device erased", "device lost", "device kept"},
		advice: "check yourself what became of it"}

	effectClientRemoved     = &lastingEffect{name: "removed client", auditActions: []string{"client remove"}, advice: "nodectl client add", stillApplies: targetClientMissing, newestOnly: true}
	effectClientPermissions = &lastingEffect{name: "rights", auditActions: []string{"client set"}, advice: "nodectl client set", stillApplies: targetClientExists}
	effectClientLimit       = &lastingEffect{name: "limit", auditActions: []string{"client limit", "client unlimit"}, advice: "nodectl client limit", stillApplies: targetClientExists}

	effectVersionCreated = &lastingEffect{
		name: "key", auditActions: []string{"key create", "key rotate"}, advice: "check it with nodectl key show", stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectVersionImported = &lastingEffect{
		name: "import", auditActions: []string{"key import"}, advice: "delete it, since its author may know the key", stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectVersionExported = &lastingEffect{
		name: "export", auditActions: []string{"key export"}, advice: "rotate the key, since the file and the DKEK give it", stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectVersionDisabled  = &lastingEffect{name: "disabled key", auditActions: []string{"key disable"}, advice: "nodectl key enable", stillApplies: targetVersionIn(Disabled)}
	effectVersionEnabled   = &lastingEffect{name: "enabled key", auditActions: []string{"key enable"}, advice: "nodectl key disable", stillApplies: targetVersionIn(Enabled)}
	effectVersionUndeleted = &lastingEffect{name: "undeleted key", auditActions: []string{"key undelete"}, advice: "nodectl key delete", stillApplies: targetVersionIn(Enabled, Disabled)}
	effectDeletedByClient  = &lastingEffect{name: "deleted key", auditActions: []string{"key delete"}, advice: "nodectl key undelete", stillApplies: isPendingClientDeletion}
	effectDestroyWaived    = &lastingEffect{
		name: "waiver", auditActions: []string{"key destroy except"}, advice: "wipe the devices that may still hold it", stillApplies: targetVersionIn(DestroyedExcept),
	}
	effectKeyLabels = &lastingEffect{
		name: "labels", auditActions: []string{"key labels"}, advice: "check them with nodectl key show", stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectKeyCertificate = &lastingEffect{
		name: "certificate", auditActions: []string{"key certificate", "key certificate remove"}, advice: "store the right one, see docs/tasks/keys.md#certificates",
		stillApplies: targetVersionIn(Enabled, Disabled), newestOnly: true,
	}
	effectKeyAttestation = &lastingEffect{
		name: "attestation", auditActions: []string{"key attestation"}, advice: "verify it against the vendor's root certificate",
		stillApplies: targetVersionIn(Enabled, Disabled),
	}
	effectKeySchedule = &lastingEffect{
		name: "schedule", auditActions: []string{"key schedule"}, advice: "nodectl key schedule", stillApplies: targetVersionIn(Enabled, Disabled, Pending), newestOnly: true,
	}
)

// effectsByAction returns the effects of all kinds by their audit actions.
func effectsByAction() map[string]*lastingEffect {
	all := map[string]*lastingEffect{}
	for _, row := range kindSpecs {
		for _, e := range row.effects {
			for _, action := range e.auditActions {
				all[action] = e
			}
		}
	}
	return all
}

// targetClientExists goes by the fingerprint, or by the name for a record without facts.
func targetClientExists(v *View, r *AuditRecord) bool {
	fingerprint := subject.Value(r.Detail, "fingerprint")
	for c := range v.Clients() {
		if c.Name == r.Target && (fingerprint == "" || fingerprint == c.Fingerprint.String()) {
			return true
		}
	}
	return false
}

func targetClientMissing(v *View, r *AuditRecord) bool { return !targetClientExists(v, r) }

func targetVersionIn(states ...VersionState) func(*View, *AuditRecord) bool {
	return func(v *View, r *AuditRecord) bool {
		return v.anyVersionMatches(r.Target, func(version *Version) bool { return slices.Contains(states, version.State) })
	}
}

// isPendingClientDeletion leaves out an operator's own deletions, which are listed by their [Act].
func isPendingClientDeletion(v *View, r *AuditRecord) bool {
	return v.anyVersionMatches(r.Target, func(version *Version) bool {
		by := version.Deleted
		return version.State == Pending && by != nil && by.By.Role == AuthorRoleClient && by.By.Fingerprint == r.Actor.Who
	})
}

// anyVersionMatches reports whether the version NAME@N passes a test, or any version of NAME or NAME@RANGES.
func (v *View) anyVersionMatches(target string, test func(*Version) bool) bool {
	name, number, _ := strings.Cut(target, "@")
	key, ok := v.Key(name)
	if !ok {
		return false
	}
	if n, err := strconv.ParseUint(number, 10, 64); err == nil {
		version, ok := v.Version(key.ID, n)
		return ok && test(version)
	}
	for version := range v.Versions(key.ID) {
		if (number == "" || VersionRanges(number).Has(version.N)) && test(version) {
			return true
		}
	}
	return false
}
