package missing

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A missing key version can return in two ways. If a device still has it, the cluster quarantines that copy, refuses
// an import under the same name, and can adopt the copy. Otherwise it is imported from a backup under the same DKEK.

// maxNames is the number of key versions that a message names.
const maxNames = 10

// fileVersions are the missing versions that one backup has.
type fileVersions struct {
	path     string
	versions []missingVersion
}

func versionName(key string, number uint64) string { return fmt.Sprintf("%s@%d", key, number) }

// addMissingVersions reports the live versions that only src has. It defers those that are wrapped under another DKEK,
// because an earlier backup may have them under the state's, and reports whether there were any.
func (c *comparison) addMissingVersions(src source, k *keyComparison) (deferred bool) {
	var adoptable, importable, underOtherDKEK []missingVersion
	for _, v := range c.unreported(k.missing) {
		// The devices outlive a restore, and had all the versions of the later state.
		isInDevice := (c.state.Restore && src.isLater) || c.state.IsQuarantined(versionName(v.key.name, v.number))
		switch {
		case isInDevice:
			adoptable = append(adoptable, v)
		case v.kcv == c.state.KCV:
			importable = append(importable, v)
		default:
			underOtherDKEK = append(underOtherDKEK, v)
			continue
		}
		c.reportedVersions[v.ids[0]] = true
	}
	if adoptable != nil {
		c.addAdoptableVersions(src, k, adoptable)
	}
	if importable != nil {
		c.addImportableVersions(src, k, importable)
	}
	if underOtherDKEK != nil {
		c.underOtherDKEK = append(c.underOtherDKEK, fileVersions{src.name, underOtherDKEK})
	}
	return underOtherDKEK != nil
}

// unreported returns those of versions that have not been reported, sorted by name and number.
func (c *comparison) unreported(versions []missingVersion) []missingVersion {
	versions = slices.DeleteFunc(versions, func(v missingVersion) bool {
		return slices.ContainsFunc(v.ids, func(id versionID) bool { return c.reportedVersions[id] })
	})
	slices.SortFunc(versions, func(a, b missingVersion) int {
		return cmp.Or(cmp.Compare(a.key.name, b.key.name), cmp.Compare(a.number, b.number))
	})
	return versions
}

// mayReturn reports whether a command may bring back versions of key, a key of src, under its own name. They must not
// have been left out on purpose, and the commands before it must have restored the key's rule and list of clients.
func (c *comparison) mayReturn(src source, k *keyComparison, key *keySummary) bool {
	// A rebuild or an import may have left out any key of another cluster, and later evidence may have destroyed one.
	if !src.isLast || c.state.OmittedVersions[key.name] != nil {
		return false
	}
	hasRule := c.state.View.Rule(key.name).RequiresApproval() || c.state.ReinstatesRule(key.name)
	if src.view.Rule(key.name).RequiresApproval() && !hasRule && !c.subjects["rule of "+key.name] {
		return false
	}
	own := k.index.byName[key.name]
	if own != nil && len(own.enabled) == 0 && !src.isLater {
		return false // the key may have been disabled or deleted since, and another version would make it work again
	}
	return own == nil || key.isRestricted || !AdmitsMore(own.clients, key.clients)
}

// returnCondition is the condition for the keys or versions that must not return unasked.
const returnCondition = "%s may be missing on purpose, or need a rule or clients first: for each that should return"

// addAdoptableVersions reports versions that the devices have. A device does not store whether a version is
// enabled, so the commands restore that too. Nor does it store a key's clients. A restricted key that is missing
// entirely therefore gets no command: it must stay disabled until its restriction is approved.
func (c *comparison) addAdoptableVersions(src source, k *keyComparison, versions []missingVersion) {
	var commands, doubtful, restricted []string
	for _, v := range versions[:min(len(versions), maxPerKind)] {
		name, own := versionName(v.key.name, v.number), k.index.byName[v.key.name]
		if own == nil && len(v.key.clients) > 0 {
			restricted = append(restricted, fmt.Sprintf("%s (clients: %s)", name, c.clientNames(v.key.clients)))
			continue
		}
		isNumberTaken := own != nil && slices.Contains(own.numbers, v.number)
		if !c.mayReturn(src, k, v.key) || isNumberTaken {
			doubtful = append(doubtful, name)
			continue
		}
		commands = append(commands, command("device quarantine adopt", []string{name}))
		if v.state != fsm.Enabled {
			commands = append(commands, command("key disable", []string{name}))
		} else if own == nil || len(own.enabled) == 0 { // it is adopted as disabled
			commands = append(commands, command("key enable", []string{name}))
		}
	}
	text := describeMissing(src.name, versions) + ": adopt them from the devices' quarantine"
	if doubtful != nil {
		text += suggest(fmt.Sprintf(returnCondition, joinFirst(doubtful)), "nodectl device quarantine adopt VERSION")
	}
	if restricted != nil {
		text += suggest(joinFirst(restricted)+" must be restricted again before it is enabled: "+
			"for each that should return, with the approvers at hand", "nodectl device quarantine adopt VERSION",
			"nodectl key set NAME --client CLIENT", "nodectl key enable VERSION")
	}
	c.add("adoptable in "+src.name, Difference{Kind: KeyVersions, Source: src.name, Text: text, Commands: commands})
}

// addImportableVersions reports versions that the backup src has under the state's DKEK.
func (c *comparison) addImportableVersions(src source, k *keyComparison, versions []missingVersion) {
	needsNewName := map[*keySummary]bool{}
	for _, v := range versions {
		needsNewName[v.key] = needsNewName[v.key] || !c.acceptsVersion(k, v)
	}
	var names, doubtful, renamed, commands []string
	for _, key := range slices.SortedFunc(maps.Keys(needsNewName), byName) {
		switch {
		case needsNewName[key]:
			renamed = append(renamed, key.name)
		case c.mayReturn(src, k, key):
			names = append(names, key.name)
		default:
			doubtful = append(doubtful, key.name)
		}
	}
	// The commands name their keys, because the file may have others that must not return.
	for chunk := range slices.Chunk(names, maxPerKind) {
		commands = append(commands, command("key import-backup", slices.Concat([]string{src.name}, chunk)))
	}

	text, importKeys := describeMissing(src.name, versions), command("key import-backup", []string{src.name})
	if doubtful != nil {
		text += suggest(fmt.Sprintf(returnCondition, joinFirst(doubtful)), importKeys+" NAME")
	}
	// There is no command, because the clients' prefixes and limits may treat another name differently.
	if renamed != nil {
		text += suggest(fmt.Sprintf("those of %s can return only under a new name, which applications must then use "+
			"for the data of those versions, because the old name reuses their numbers: "+
			"for each key, set its approval rule, if any, for the new name; then",
			joinFirst(renamed)), importKeys+" NAME --as NEWNAME")
	}
	c.add("importable from "+src.name, Difference{Kind: KeyVersions, Source: src.name, Text: text, Commands: commands})
}

// acceptsVersion reports whether v can be imported under its own name and number. An imported version cannot follow one
// that was generated in the cluster.
func (c *comparison) acceptsVersion(k *keyComparison, v missingVersion) bool {
	own := k.index.byName[v.key.name]
	if own == nil {
		return true
	}
	isImported := c.state.Rebuild || len(own.generated) == 0 || v.number < slices.Min(own.generated)
	return k.counterpart[v.key] == own && isImported && !slices.Contains(own.numbers, v.number)
}

// addVersionsUnderOtherDKEKs reports the deferred versions that no backup has under the state's DKEK.
func (c *comparison) addVersionsUnderOtherDKEKs() {
	for _, file := range c.underOtherDKEK {
		versions := c.unreported(file.versions)
		if len(versions) == 0 {
			continue
		}
		for _, v := range versions {
			c.reportedVersions[v.ids[0]] = true
		}
		c.add("other DKEK in "+file.path, Difference{Kind: KeyVersions, Source: file.path,
			Text: fmt.Sprintf("%s, wrapped under the DKEK %v: keep that file and the escrow files of that DKEK, "+
				"because only a rebuild from them restores those versions",
				describeMissing(file.path, versions), versions[0].kcv)})
	}
}

// describeMissing returns a clause that names the first of versions, and the source that has them.
func describeMissing(source string, versions []missingVersion) string {
	var names []string
	for _, v := range versions[:min(len(versions), maxNames+1)] {
		names = append(names, versionName(v.key.name, v.number))
	}
	return fmt.Sprintf("%s missing (%s), according to %s",
		words.Count(len(versions), "key version is", "key versions are"), joinFirst(names), source)
}

// joinFirst lists the first maxNames of names.
func joinFirst(names []string) string {
	if len(names) > maxNames {
		return strings.Join(names[:maxNames], ", ") + ", ..."
	}
	return strings.Join(names, ", ")
}
