package missing

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// maxNames is the number of key versions that a message names, and of keys that a command names.
const maxNames = 10

// listQuarantine is the command that lists a device's quarantined objects, and shows how to adopt them.
const listQuarantine = "nodectl device quarantine"

// A keyComparison compares the keys of one piece of evidence with those of the state. Its add methods are the
// callbacks of a [keyScanner]. They run before a backup has been verified, so the results are only collected.
type keyComparison struct {
	index *keyIndex // the state's keys
	kcv   dkek.KCV  // the state's DKEK

	keys        map[fsm.KeyID]*keySummary   // the keys of the evidence
	counterpart map[*keySummary]*keySummary // for each of those, the state's key with a version in common
	missing     []missingVersion
	withdrawn   []withdrawnVersion
}

// A missingVersion is a live version that only the evidence has.
type missingVersion struct {
	key    *keySummary
	number uint64
	ids    []versionID
	kcv    dkek.KCV // the state's DKEK if that wraps the version, and otherwise the DKEK that does
}

// A withdrawnVersion is a version of the state that the evidence has disabled or deleted.
type withdrawnVersion struct {
	*indexedVersion
	later fsm.VersionState
}

func (c *comparison) newKeyComparison() (*keyComparison, error) {
	index, err := c.state.keys()
	if err != nil {
		return nil, fmt.Errorf("read the keys of %s: %w", c.state.Name, err)
	}
	return &keyComparison{
		index: index, kcv: c.state.KCV,
		keys: map[fsm.KeyID]*keySummary{}, counterpart: map[*keySummary]*keySummary{},
	}, nil
}

func (k *keyComparison) addKey(key *fsm.Key) {
	k.keys[key.ID] = &keySummary{name: key.Name, clients: key.Policy.Clients}
}

func (k *keyComparison) addVersion(v *fsm.Version) {
	key := k.keys[v.Key]
	if key == nil {
		return // possible only in a forged backup
	}
	ids := versionIDs(key.name, v)
	own := k.index.find(key.name, v.N, ids)
	if own == nil {
		kcv := v.Material.KCV
		if v.BlobUnder(k.kcv) != nil {
			kcv = k.kcv
		}
		if v.State.Live() {
			k.missing = append(k.missing, missingVersion{key: key, number: v.N, ids: ids, kcv: kcv})
		}
		return
	}

	k.counterpart[key] = own.key
	// The states are numbered from enabled to destroyed. One that is pending deletion has nothing left to withdraw.
	if own.state < fsm.Pending && v.State > own.state {
		k.withdrawn = append(k.withdrawn, withdrawnVersion{own, v.State})
	}
}

// takeUnreported returns those of versions that no other evidence has shown, sorted by name and number.
func (c *comparison) takeUnreported(versions []missingVersion) (unreported []missingVersion) {
	for _, v := range versions {
		if slices.ContainsFunc(v.ids, func(id versionID) bool { return c.reportedVersions[id] }) {
			continue
		}
		unreported = append(unreported, v)
		// Other evidence may have the version under the state's DKEK, from which it can be imported after all.
		if v.kcv == c.state.KCV {
			c.reportedVersions[v.ids[0]] = true
		}
	}
	slices.SortFunc(unreported, func(a, b missingVersion) int {
		return cmp.Or(cmp.Compare(a.key.name, b.key.name), cmp.Compare(a.number, b.number))
	})
	return unreported
}

// addImportableVersions reports the live versions that only the backup at path has.
func (c *comparison) addImportableVersions(path string, k *keyComparison) {
	var importable, underOtherDKEK []missingVersion
	needsNewName := map[string]bool{} // for the name of each key in importable
	for _, v := range c.takeUnreported(k.missing) {
		if v.kcv != c.state.KCV {
			underOtherDKEK = append(underOtherDKEK, v)
			continue
		}
		importable = append(importable, v)
		needsNewName[v.key.name] = needsNewName[v.key.name] || !c.acceptsVersion(k, v)
	}
	if underOtherDKEK != nil {
		c.add("other DKEK in "+path, Difference{Kind: KeyVersions, Source: path,
			Text: fmt.Sprintf("%s, wrapped under the DKEK %v: keep that file and the escrow files of that DKEK, "+
				"because only a rebuild from them restores a version that no device has in quarantine",
				describeMissing(path, underOtherDKEK), underOtherDKEK[0].kcv)})
	}
	if importable == nil {
		return
	}

	var names, commands []string
	for _, name := range slices.Sorted(maps.Keys(needsNewName)) {
		if !needsNewName[name] {
			names = append(names, name)
		} else if len(commands) < maxPerKind {
			commands = append(commands,
				command("key import-backup", []string{path, name}, flag("--as", name+"-recovered")))
		}
	}
	if len(names) > maxNames {
		commands = append(commands, command("key import-backup", []string{path}))
	} else if names != nil {
		commands = append(commands, command("key import-backup", slices.Concat([]string{path}, names)))
	}
	text := describeMissing(path, importable)
	if c.state.Restore {
		// The devices outlive a restore. Only an adoption returns a version to a key that the cluster generated.
		text += "; first adopt those that the devices quarantine, and then import the rest"
		commands = slices.Insert(commands, 0, listQuarantine)
	}
	c.add("versions in "+path, Difference{Kind: KeyVersions, Source: path, Text: text, Commands: commands})
}

// acceptsVersion reports whether v can be imported under its own name and number. A key that was generated in the
// cluster accepts no imported version.
func (c *comparison) acceptsVersion(k *keyComparison, v missingVersion) bool {
	own := k.index.byName[v.key.name]
	if own == nil {
		return true
	}
	isImported := c.state.Rebuild || !own.isGenerated
	return k.counterpart[v.key] == own && isImported && !slices.Contains(own.numbers, v.number)
}

// addQuarantinedVersions reports the live versions that are only in a node's previous state, and thus in no file.
func (c *comparison) addQuarantinedVersions(k *keyComparison) {
	if versions := c.takeUnreported(k.missing); versions != nil {
		c.add("versions in devices", Difference{Kind: KeyVersions, Source: nodeRecordsName,
			Text: describeMissing("this node's previous state", versions) +
				"; the devices will quarantine their copies, which you can then list and adopt",
			Commands: []string{listQuarantine}})
	}
}

// describeMissing returns a clause that states that only source has versions, and names the first of them.
func describeMissing(source string, versions []missingVersion) string {
	var names []string
	for _, v := range versions[:min(len(versions), maxNames)] {
		names = append(names, fmt.Sprintf("%s@%d", v.key.name, v.number))
	}
	if len(versions) > maxNames {
		names = append(names, "...")
	}
	return fmt.Sprintf("%s has %s (%s)", source,
		words.Count(len(versions), "key version that is missing", "key versions that are missing"),
		strings.Join(names, ", "))
}
