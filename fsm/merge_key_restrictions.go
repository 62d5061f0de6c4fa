package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// applyKeyRestrictions makes the result's versions of key no more usable than they are in state, and reports those
// that the result does not have. All material must have been added before.
func (m *merger) applyKeyRestrictions(key *Key, state *View) {
	m.reserveNumbers(key, state)
	own := m.counterpartOf(key, state)
	for version := range state.Versions(key.ID) {
		if own != nil {
			existing, ok := m.Version(own.ID, version.N)
			if ok && existing.hasSameMaterial(version) {
				m.restrictVersion(own, existing, version, state)
				m.reportIfLost(key, version, existing, state)
				continue
			}
			if ok && existing.Adopted { // an adopted symmetric key is not always recognisable
				m.restrictVersion(own, existing, version, state)
			}
		}
		duplicate := m.findDuplicate(version, state)
		m.reportIfLost(key, version, duplicate, state)
		if duplicate != nil {
			m.restrictDuplicate(key, version, duplicate, state)
		}
	}
	if own == nil {
		return
	}
	m.restrictKey(own, key, state)
	m.keepKeyDisabled(own, key, state)
	if inBase, ok := m.before.KeyByID(own.ID); ok {
		m.keepKeyDisabled(own, inBase, m.before)
	}
}

// reserveNumbers makes rotations skip the version numbers that key has used in state. That is necessary even if the
// name denotes another key in the result, or if the versions are lost or excluded.
func (m *merger) reserveNumbers(key *Key, state *View) {
	named, ok := m.Key(key.Name)
	if !ok || named.Next() >= key.Next() {
		return
	}
	updated := *named
	updated.Reserved = key.Next() - 1
	if updated.Reserved > maxVersionFloor {
		// A malicious member can use up all numbers, which would prevent rotations for good.
		effect := MergeEffect{Kind: MergeKeyRestricted, Name: key.Name, Detail: "most version numbers are used up"}
		if !m.reportRestriction(effect, state) {
			return
		}
	}
	m.putRow(&updated)
}

// keepKeyDisabled disables the versions of own that state does not have, if key, its row in state, has no enabled
// version. Whoever disabled or deleted the whole key would have included them.
func (m *merger) keepKeyDisabled(own, key *Key, state *View) {
	for version := range state.Versions(key.ID) {
		if version.State == Enabled {
			return
		}
	}
	for existing := range m.Versions(own.ID) {
		known, ok := state.Version(key.ID, existing.N)
		if existing.State == Enabled && (!ok || !known.hasSameMaterial(existing)) {
			m.disableVersion(own, existing, "the whole key is disabled or deleted in another state", state)
		}
	}
}

// disableVersion disables an enabled version of key, unless it is reinstated.
func (m *merger) disableVersion(key *Key, version *Version, reason string, source *View) {
	effect := MergeEffect{Kind: MergeVersionDisabled, Name: key.Name, Version: version.N, Detail: reason}
	if m.reportRestriction(effect, source) {
		updated := *version
		updated.State = Disabled
		m.putRow(&updated)
	}
}

// reportIfLost reports a live version of key in state whose blob the result does not have. found is the result's
// version with the same material, or nil.
func (m *merger) reportIfLost(key *Key, version, found *Version, state *View) {
	if !version.State.Live() || (found != nil && found.State.Live()) {
		return
	}
	effect := MergeEffect{Kind: MergeVersionConflicts, Name: key.Name, Version: version.N}
	if m.excluded[key.Name] {
		effect.Kind = MergeVersionExcluded
	} else if m.withUsableBlob(version, state) == nil {
		effect.Kind = MergeVersionUnreadable
	}
	m.report(effect, state)
}

// restrictDuplicate handles a version of key in state whose material the result has under another name, as duplicate.
// The rule and the clients of key do not apply there, so such a restriction disables the duplicate.
func (m *merger) restrictDuplicate(key *Key, version, duplicate *Version, state *View) {
	own, ok := m.KeyByID(duplicate.Key)
	if !ok || !duplicate.State.Live() {
		return
	}
	detail := versionName(own.Name, duplicate.N)
	m.report(MergeEffect{Kind: MergeVersionDuplicate, Name: key.Name, Version: version.N, Detail: detail}, state)

	escapesRule := own.Name != key.Name && state.Rule(key.Name).RequiresApproval()
	escapesClients := len(key.Policy.Clients) > 0 && !slices.Equal(key.Policy.Clients, own.Policy.Clients)
	escapesOptions := own.Policy.RestrictedBy(key.Policy.KeyOptions) != own.Policy.KeyOptions
	escapes := escapesRule || escapesClients || escapesOptions || !own.Usage.isSubsetOf(key.Usage)
	if escapes && duplicate.State == Enabled {
		m.disableVersion(own, duplicate, "it is restricted as "+versionName(key.Name, version.N), state)
	}
	duplicate, _ = m.Version(duplicate.Key, duplicate.N)
	m.restrictVersion(own, duplicate, version, state)
}

// restrictVersion merges version, a row of state, into existing, a version of key. If their states differ, the result
// is disabled: it can then neither be used nor destroyed on the word of one state.
func (m *merger) restrictVersion(key *Key, existing, version *Version, state *View) {
	if !existing.State.Live() {
		return
	}
	updated := *existing
	effect := MergeEffect{Kind: MergeVersionDisabled, Name: key.Name, Version: existing.N}
	effect.Detail = "it is " + version.State.String() + " in another state"
	switch {
	case existing.State == Enabled && version.State != Enabled:
		if m.reportRestriction(effect, state) {
			updated.disable()
		}
	case existing.State == Pending && version.State != Pending, existing.State == Disabled && version.State.Deleted():
		effect.Kind = MergeVersionRevived
		m.report(effect, state)
		updated.disable()
	case existing.State == Pending && version.Before == Disabled:
		updated.Before = Disabled // the state after a cancellation of the deletion
	}
	if existing.Weak == "" && version.Weak != "" {
		effect.Kind, effect.Detail = MergeVersionWeak, version.Weak
		m.report(effect, state)
		updated.Weak = version.Weak
	}
	if updated.State != existing.State || updated.Before != existing.Before || updated.Weak != existing.Weak {
		m.putRow(&updated)
	}

	// Both states may have counted the same encryptions, so the counts are not added.
	if count := state.EncryptionCount(version.Ref()); count.Count > m.EncryptionCount(existing.Ref()).Count {
		count.Key, count.N = existing.Key, existing.N
		m.putRow(&count)
		if count.Count >= WarnAtEncryptions {
			effect.Kind, effect.Detail = MergeVersionHeavilyUsed, formatInt(count.Count)+" encryptions"
			m.report(effect, state)
		}
	}
}

// restrictKey reduces the clients, usage and options of own to those that key, its row in state, also allows.
func (m *merger) restrictKey(own, key *Key, state *View) {
	updated := *own
	updated.Usage &= key.Usage
	updated.Legacy = own.Legacy && key.Legacy
	updated.Policy.KeyOptions = own.Policy.RestrictedBy(key.Policy.KeyOptions)
	// An empty list admits every caller.
	hasBothLists := len(own.Policy.Clients) > 0 && len(key.Policy.Clients) > 0
	if hasBothLists {
		updated.Policy.Clients = slices.DeleteFunc(slices.Clone(own.Policy.Clients), func(c dkek.Fingerprint) bool {
			return !slices.Contains(key.Policy.Clients, c)
		})
	} else if len(key.Policy.Clients) > 0 {
		updated.Policy.Clients = key.Policy.Clients
	}

	if updated.Usage == 0 || (hasBothLists && len(updated.Policy.Clients) == 0) {
		m.disableKey(own.Name, "its clients or its usage have nothing in common with those in another state", state)
		return
	}
	if updated.Usage == own.Usage && updated.Legacy == own.Legacy && updated.Policy.Equal(own.Policy) {
		return
	}
	if m.reportRestriction(MergeEffect{Kind: MergeKeyRestricted, Name: own.Name}, state) {
		m.putRow(&updated)
	}
}

// disableKey disables all versions of the named key, if it exists. A pending version stays pending, but is disabled if
// its deletion is cancelled.
func (m *merger) disableKey(name, reason string, source *View) {
	key, ok := m.Key(name)
	if !ok || !m.reportRestriction(MergeEffect{Kind: MergeKeyDisabled, Name: name, Detail: reason}, source) {
		return
	}
	for version := range m.Versions(key.ID) {
		updated := *version
		switch {
		case version.State == Enabled:
			updated.State = Disabled
		case version.State == Pending && version.Before == Enabled:
			updated.Before = Disabled
		default:
			continue
		}
		m.putRow(&updated)
	}
}
