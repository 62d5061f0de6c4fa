package fsm

import (
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// effect is something that a command leaves behind, and that outlasts the removal of the operator who asked for it.
// Each row of the table of kinds names the effects of its kind, and [LeftBy] lists them.
type effect struct {
	name    string   // for people; empty if LeftBy does not list it
	actions []string // of the audit records that show it
	advice  string   // what to do if it is not wanted
	// lasts reports whether the state still has the effect of a record. It is nil if the state cannot tell.
	lasts func(*View, *AuditRecord) bool
	// replaced says that only the newest record of a target counts, whoever caused it.
	replaced bool
}

var (
	// nothingLasts is for what a node does by itself, and for the steps of a ceremony: a change of operators ends all ceremonies.
	nothingLasts = &effect{}
	// rowHasAuthor is for what is listed by the [Act] in its row, which needs no audit record.
	rowHasAuthor = &effect{actions: []string{"token create", "member add", "client add", "client accept", "key accept deletion"}}

	// approvedChange is listed for the operator who asked for the ceremony.
	approvedChange = &effect{
		name: "approved change", actions: []string{"operator add", "operator remove", "policy change", "key rule", "key set"},
		advice: "ask those who approved it, and change it back",
	}
	removedMember = &effect{name: "removed member", actions: []string{"member remove"}, advice: "add a node, see docs/tasks/members.md#add-a-node"}
	retiredDevice = &effect{name: "retired device", actions: []string{"device erased", "device lost", "device kept"},
		advice: "check yourself what became of it"}

	removedClient = &effect{name: "removed client", actions: []string{"client remove"}, advice: "nodectl client add", lasts: lacksClient, replaced: true}
	clientRights  = &effect{name: "rights", actions: []string{"client set"}, advice: "nodectl client set", lasts: hasClient}
	clientLimit   = &effect{name: "limit", actions: []string{"client limit", "client unlimit"}, advice: "nodectl client limit", lasts: hasClient}

	newVersion = &effect{
		name: "key", actions: []string{"key create", "key rotate"}, advice: "check it with nodectl key show", lasts: hasVersion(Enabled, Disabled),
	}
	importedVersion = &effect{
		name: "import", actions: []string{"key import"}, advice: "delete it, since its author may know the key", lasts: hasVersion(Enabled, Disabled),
	}
	exportedVersion = &effect{
		name: "export", actions: []string{"key export"}, advice: "rotate the key, since the file and the DKEK give it", lasts: hasVersion(Enabled, Disabled),
	}
	disabledVersion  = &effect{name: "disabled key", actions: []string{"key disable"}, advice: "nodectl key enable", lasts: hasVersion(Disabled)}
	enabledVersion   = &effect{name: "enabled key", actions: []string{"key enable"}, advice: "nodectl key disable", lasts: hasVersion(Enabled)}
	undeletedVersion = &effect{name: "undeleted key", actions: []string{"key undelete"}, advice: "nodectl key delete", lasts: hasVersion(Enabled, Disabled)}
	clientsDeletion  = &effect{name: "deleted key", actions: []string{"key delete"}, advice: "nodectl key undelete", lasts: isPendingForClient}
	waivedDevice     = &effect{
		name: "waiver", actions: []string{"key destroy except"}, advice: "wipe the devices that may still hold it", lasts: hasVersion(DestroyedExcept),
	}
	keyLabels = &effect{
		name: "labels", actions: []string{"key labels"}, advice: "check them with nodectl key show", lasts: hasVersion(Enabled, Disabled),
	}
	keyCertificate = &effect{
		name: "certificate", actions: []string{"key certificate", "key certificate remove"}, advice: "store the right one, see docs/tasks/keys.md#certificates",
		lasts: hasVersion(Enabled, Disabled), replaced: true,
	}
	keyAttestation = &effect{
		name: "attestation", actions: []string{"key attestation"}, advice: "verify it against the vendor's root certificate",
		lasts: hasVersion(Enabled, Disabled),
	}
	keySchedule = &effect{
		name: "schedule", actions: []string{"key schedule"}, advice: "nodectl key schedule", lasts: hasVersion(Enabled, Disabled, Pending), replaced: true,
	}
)

// effectsByAction returns the effects of all kinds by their audit actions.
func effectsByAction() map[string]*effect {
	all := map[string]*effect{}
	for _, row := range kinds {
		for _, e := range row.effects {
			for _, action := range e.actions {
				all[action] = e
			}
		}
	}
	return all
}

// hasClient goes by the fingerprint, or by the name for a record without facts.
func hasClient(v *View, r *AuditRecord) bool {
	fingerprint := subject.Value(r.Detail, "fingerprint")
	for c := range v.Clients() {
		if c.Name == r.Target && (fingerprint == "" || fingerprint == c.Fingerprint.String()) {
			return true
		}
	}
	return false
}

func lacksClient(v *View, r *AuditRecord) bool { return !hasClient(v, r) }

func hasVersion(states ...VersionState) func(*View, *AuditRecord) bool {
	return func(v *View, r *AuditRecord) bool {
		return v.anyVersion(r.Target, func(version *Version) bool { return slices.Contains(states, version.State) })
	}
}

// isPendingForClient leaves out an operator's own deletions, which are listed by their [Act].
func isPendingForClient(v *View, r *AuditRecord) bool {
	return v.anyVersion(r.Target, func(version *Version) bool {
		by := version.Deleted
		return version.State == Pending && by != nil && by.By.Role == AuthorClient && by.By.Fingerprint == r.Actor.Who
	})
}

// anyVersion reports whether the version NAME@N passes a test, or any version of NAME or NAME@RANGES.
func (v *View) anyVersion(target string, test func(*Version) bool) bool {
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
