package safety

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// SettingsByNode maps the names of nodes to their settings, or to nil if those are unknown. Settings come from each
// node's own configuration, so a restore cannot set them. It can only compare them with those in the backup.
type SettingsByNode map[string]*fsm.MemberSettings

// namesMissing returns the sorted names of the nodes at which a setting is known to be missing or weaker than in model.
// setting is one of the descriptions that [weakenedSettings] returns.
func (nodes SettingsByNode) namesMissing(model *fsm.MemberSettings, setting string) []string {
	return nodes.namesWhere(func(s *fsm.MemberSettings) bool {
		return s != nil && slices.Contains(weakenedSettings(model, s), setting)
	})
}

// namesWhere returns the sorted names of the nodes whose settings satisfy match, which must accept nil.
func (nodes SettingsByNode) namesWhere(match func(*fsm.MemberSettings) bool) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(nodes)), func(name string) bool { return !match(nodes[name]) })
}

// weakenedSettings describes each setting of old that is missing or weaker in next. The number of a port may differ,
// because it is part of the new address. Scratch devices are omitted, because [Protections] checks them.
func weakenedSettings(old, next *fsm.MemberSettings) (settings []string) {
	add := func(weakened bool, setting string, value any) {
		if weakened {
			settings = append(settings, fmt.Sprintf("%s (%v)", setting, value))
		}
	}
	duration := func(seconds int64) string { return words.Duration(time.Duration(seconds) * time.Second) }
	// For both arguments, 0 means an infinite duration.
	exceeds := func(seconds, limit int64) bool { return limit > 0 && (seconds == 0 || seconds > limit) }

	for _, kind := range old.RequiredSinks {
		add(!slices.Contains(next.RequiredSinks, kind), "audit-required", kind)
	}
	for _, kind := range old.BestEffortSinks {
		add(!slices.Contains(slices.Concat(next.RequiredSinks, next.BestEffortSinks), kind), "audit-best-effort", kind)
	}
	// A retention period is weaker if it is shorter, whereas an interval is weaker if it is longer.
	add(exceeds(old.AuditKeepSeconds, next.AuditKeepSeconds), "audit-keep", "a longer period")
	add(exceeds(next.BackupEverySeconds, old.BackupEverySeconds), "backup-every", duration(old.BackupEverySeconds))
	add(next.BackupKeep < old.BackupKeep, "backup-keep", old.BackupKeep)
	add(exceeds(next.DrillEverySeconds, old.DrillEverySeconds), "drill-every", duration(old.DrillEverySeconds))
	add(old.APIPort != 0 && next.APIPort == 0, "api-listen", "any port")
	add(old.TransitPort != 0 && next.TransitPort == 0, "transit-listen", "any port")
	add(old.HealthPort != 0 && next.HealthPort == 0, "health-listen", "any port")
	add(old.JWKS && !next.JWKS, "jwks-hosts", "for logins")
	return settings
}

func settingsUnknown(s *fsm.MemberSettings) bool { return s == nil }

// lostSettings describes the settings that the new nodes would lose, possibly with duplicates.
//
// Nodes are counted, not matched by name. A setting that is missing or weaker at a new node is lost in two cases:
//
//   - Every previous node whose settings are recorded had it, so every new node is expected to have it too.
//   - Fewer nodes have it than before. A new node whose settings are unknown is assumed to have it.
//
// For example, if one of three previous nodes made scheduled backups, it is enough that any one new node does.
func lostSettings(previous, next SettingsByNode) (lost []string) {
	recorded := len(previous) - len(previous.namesWhere(settingsUnknown))
	for _, old := range previous {
		for _, s := range next {
			if old == nil || s == nil {
				continue
			}
			for _, setting := range weakenedSettings(old, s) {
				missingBefore, missingNow := previous.namesMissing(old, setting), next.namesMissing(old, setting)
				if len(missingBefore) == 0 || len(next)-len(missingNow) < recorded-len(missingBefore) {
					lost = append(lost, setting+" at "+list(missingNow))
				}
			}
		}
	}
	return lost
}

// CompareSettings reports the settings of the previous nodes that a restore would lose, and those that are unknown.
// previous comes from the backup, and next from the new nodes.
//
// An effect is marked as Bad if a setting is lost or a new node has not reported its settings. Settings that the
// backup does not record are otherwise Bad only if a new node has no required audit sink.
func CompareSettings(previous, next SettingsByNode) (effects []Effect) {
	if lost := lostSettings(previous, next); lost != nil {
		effects = append(effects, Effect{Bad: true, Text: "settings of the previous nodes are missing or weaker: " +
			strings.Join(distinct(lost), "; ") + ": " + hints.For(cause.RestoredWeaker)})
	}

	const mayBeMissing = "audit sinks, schedules or ports may be missing, because "
	unrecorded, unreported := previous.namesWhere(settingsUnknown), next.namesWhere(settingsUnknown)
	if len(unrecorded) > 0 {
		text := mayBeMissing + "the backup does not record the settings of " + list(unrecorded)
		unaudited := next.namesWhere(func(s *fsm.MemberSettings) bool { return s != nil && len(s.RequiredSinks) == 0 })
		if len(unaudited) > 0 {
			text += "; there is no required audit sink at " + list(unaudited)
		}
		effects = append(effects, Effect{Text: text, Bad: len(unaudited)+len(unreported) > 0})
	} else if len(unreported) > 0 {
		text := mayBeMissing + "the settings of " + list(unreported) + " are not known (no response)"
		effects = append(effects, Effect{Text: text, Bad: true})
	}
	return effects
}

// joinSettingsEffects reports the settings of the current members that are lost because a joining node does not have
// them.
func (p *Projection) joinSettingsEffects() []Effect {
	if p.joined == nil {
		return nil
	}
	lost := lostSettings(settingsOf(p.before.Members), settingsOf(p.after.Members))
	if lost == nil {
		return nil
	}
	return []Effect{{Bad: true, Text: "settings of the current nodes are missing or weaker: " +
		strings.Join(distinct(lost), "; ") + ": " + hints.For(cause.JoinerWeaker, list(p.joined))}}
}

// softwareDeviceEffects reports the joining nodes that would put the keys into software for the first time. That is the
// default of node setup, so it happens whenever somebody forgets to prepare the card.
func (p *Projection) softwareDeviceEffects() (effects []Effect) {
	isSoftware := func(d api.Device) bool { return devicekind.Named(d.Kind).Software }
	if len(p.before.Devices) == 0 || slices.ContainsFunc(p.before.Devices, isSoftware) {
		return nil
	}
	for _, d := range p.after.Devices {
		if isSoftware(d) && slices.Contains(p.joined, d.Name) {
			effects = append(effects, Effect{Bad: true, Text: d.Name + " has a software device, although the " +
				"current nodes have hardware: " + hints.For(cause.JoinerHasSoftware)})
		}
	}
	return effects
}

func settingsOf(members []api.Member) SettingsByNode {
	nodes := SettingsByNode{}
	for _, m := range members {
		nodes[m.Name] = (*fsm.MemberSettings)(m.MemberSettings)
	}
	return nodes
}
