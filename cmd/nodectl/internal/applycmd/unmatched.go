package applycmd

import (
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// An approval rule applies to one key name. A client's limit applies to a pattern: a key name, or a prefix followed
// by "*". A misspelt name or pattern silently restricts nothing, so apply refuses a new rule or limit that names
// such a key (see compareRule and checkLimitedKey). It only warns about an existing limit, and about a prefix, whose
// keys a client may create later.

// restrictedPatterns returns the key names and patterns on which the file sets a rule or a limit, each with the
// position of one occurrence. It omits the entries that remove a rule or a limit.
func (f *File) restrictedPatterns() map[string]Place {
	places := map[string]Place{}
	for _, c := range f.Clients {
		for _, l := range c.Limits {
			if l.Count != 0 || l.Hours != nil {
				places[l.Keys] = l.Place
			}
		}
	}
	for _, r := range f.Rules {
		if !r.isRemoval() {
			places[r.Key] = r.Place
		}
	}
	return places
}

// unmatchedPatterns returns the entries of restrictedPatterns that match no key in the file or in cluster.Keys.
func (f *File) unmatchedPatterns(cluster *Cluster) map[string]Place {
	var names []string
	for _, key := range f.Keys {
		names = append(names, strings.ToLower(key.Name))
	}
	for _, key := range cluster.Keys {
		names = append(names, strings.ToLower(key.Name))
	}
	slices.Sort(names)
	places := f.restrictedPatterns()
	maps.DeleteFunc(places, func(pattern string, _ Place) bool {
		// If any name matches, so does the first name that sorts at or after the pattern's prefix.
		i, _ := slices.BinarySearch(names, strings.ToLower(strings.TrimSuffix(pattern, "*")))
		return i < len(names) && (&fsm.UseLimit{Keys: pattern}).Covers(names[i])
	})
	return places
}

// unmatchedWarnings returns warnings about the limits that match no key.
func (f *File) unmatchedWarnings(cluster *Cluster) (texts []string) {
	places := f.unmatchedPatterns(cluster)
	for _, pattern := range slices.Sorted(maps.Keys(places)) {
		if strings.HasPrefix(places[pattern].Path, "rules.") {
			continue
		}
		text := places[pattern].Errorf("matches no key in the cluster or the file, so it has no effect yet").Error()
		if !strings.HasSuffix(pattern, "*") {
			text += "; for a prefix, write " + pattern + "*"
		}
		texts = append(texts, text)
	}
	return texts
}
