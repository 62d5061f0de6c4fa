package fsm

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// Merge returns base combined with the evidence, which are other states of the same cluster, and a report of the
// differences. It is the first step of a restore, and must be followed by [View.StartIncarnation], which deals with
// what no state can show: marks, join tokens, open ceremonies, waiting periods and later sharings.
//
// Evidence that base contains ([View.Contains]) changes nothing. For the rest, access is the intersection, key
// material is the union, and nothing is erased. Only signed changes of operators and rules can extend access. Merge
// verifies their signatures, and takes everything else on trust, so the caller must select the evidence and
// validate the result.
//
// The result does not depend on the order of the evidence or on duplicates. It is base itself if nothing changes,
// and otherwise has [CommandVersion] and an audit record. Merge is not a command and is never replayed, so a later
// release may merge differently.
func Merge(base *View, evidence []*View, options MergeOptions) (*View, *MergeReport, error) {
	m, err := newMerger(base, evidence, options)
	if err != nil {
		return nil, nil, err
	}
	// The evidence may have rows that the base's command version cannot represent.
	if m.clusterVersion() < CommandVersion {
		m.raiseCommandVersion(CommandVersion)
	}
	changesByRaise := len(m.changes)

	if err := m.merge(); err != nil {
		return nil, nil, err
	}
	slices.SortStableFunc(m.effects, compareEffects)
	report := &MergeReport{
		Effects: slices.CompactFunc(m.effects, func(a, b MergeEffect) bool { return compareEffects(a, b) == 0 }),
	}
	if len(m.changes) == changesByRaise {
		return base, report, nil
	}
	// One record for each version could evict records that no node has archived.
	m.audit("cluster merge", m.cluster().Name, report.summary())
	return m.commit(), report, nil
}

// A merger is the transaction of a [Merge]. Its embedded View is the result so far, and txn.before is the base.
type merger struct {
	*txn
	options  MergeOptions
	evidence []*View // distinct, not contained in the base, and newest first
	effects  []MergeEffect

	reinstated, excluded map[string]bool // the names in the options
	dkeks                []dkek.KCV      // the DKEKs that the restored cluster will have

	// materials maps the hash of each of [materialIdentifiers] to its version in the result. It is nil until the
	// first lookup.
	materials map[dkek.Hash]VersionRef
}

func newMerger(base *View, evidence []*View, options MergeOptions) (*merger, *Error) {
	for _, state := range append([]*View{base}, evidence...) {
		if state.clusterRow == nil {
			return nil, refuse(BadRequest, "cannot merge a state that is empty")
		}
		if state.clusterRow.ID != base.clusterRow.ID {
			return nil, refuse(Conflict, "cannot merge a state of cluster %v into cluster %v",
				state.clusterRow.ID, base.clusterRow.ID)
		}
	}
	m := &merger{
		txn:        newTxn(base, base.Index(), Command{}),
		options:    options,
		evidence:   slices.DeleteFunc(slices.Clone(evidence), base.Contains),
		reinstated: nameSet(options.Reinstate),
		excluded:   nameSet(options.ExcludeKeys),
	}
	// Accessors such as Rule skip a table whose count is zero, so the counts must include the merged rows.
	m.meta = &m.nextMeta

	slices.SortFunc(m.evidence, compareEvidence)
	m.evidence = slices.CompactFunc(m.evidence, func(a, b *View) bool { return compareEvidence(a, b) == 0 })
	return m, nil
}

// compareEvidence orders states newest first. The order of states with different digests does not depend on their log
// indexes, which the digest excludes.
func compareEvidence(a, b *View) int {
	digestA, digestB := a.Digest(), b.Digest()
	if digestA == digestB { // a forger can construct a collision, and must not displace an honest state with it
		digestA, digestB = a.ContentHash(), b.ContentHash()
	}
	return cmp.Or(
		cmp.Compare(b.Incarnation(), a.Incarnation()),
		cmp.Compare(b.Time(), a.Time()),
		bytes.Compare(digestA[:], digestB[:]))
}

func nameSet(names []string) map[string]bool {
	set := make(map[string]bool, len(names))
	for _, name := range names {
		set[name] = true
	}
	return set
}

// merge applies the rules of all tables.
func (m *merger) merge() *Error {
	if err := m.selectDKEKs(); err != nil {
		return err
	}
	m.mergeRotations()
	for _, state := range m.evidence {
		m.mergeRemovedMembers(state)
		m.mergeClusterRow(state)
	}
	for _, state := range m.evidence {
		if err := m.mergeDevices(state); err != nil {
			return err
		}
		m.mergeDKEKFiles(state)
	}
	if err := m.mergeOperators(); err != nil {
		return err
	}
	m.mergeClients()
	if err := m.mergeNodeRecords(); err != nil {
		return err
	}

	// Rules come before keys, because a new key's name must not conflict with that of a rule.
	forkedRules, err := m.mergeRules()
	if err != nil {
		return err
	}
	if err := m.mergeKeys(); err != nil {
		return err
	}
	for _, state := range m.evidence {
		m.mergeCAs(state)
	}
	for _, fork := range forkedRules {
		m.disableKey(fork.name, "its approval rules have diverged", fork.source)
	}
	m.cancelDeletionsBeforeRules()
	m.requireRekeyIfReplaced()
	return nil
}

// mergeClusterRow prevents the reuse of the numbers that state has used, and retains its warning about the current
// shares.
func (m *merger) mergeClusterRow(state *View) {
	other, own := state.clusterRow, m.cluster()
	if other.Epoch > own.Epoch {
		m.updateCluster(func(c *Cluster) { c.Epoch, c.Attempt = other.Epoch, other.Attempt })
	}
	if other.VersionFloor > own.VersionFloor {
		m.updateCluster(func(c *Cluster) { c.VersionFloor = other.VersionFloor })
	}
	if other.Proven == own.Proven && other.ReshareDue != "" && own.ReshareDue == "" {
		m.updateCluster(func(c *Cluster) { c.ReshareDue = other.ReshareDue })
	}
}

// report adds an effect that cannot be reinstated. source is the state that caused it, or nil.
func (m *merger) report(effect MergeEffect, source *View) {
	if source != nil {
		effect.Source = source.Digest()
	}
	m.effects = append(m.effects, effect)
}

// reportRestriction adds an effect that can be reinstated, and reports whether the caller must carry it out.
func (m *merger) reportRestriction(effect MergeEffect, source *View) (applies bool) {
	effect.Reinstatable = true
	// A member may have been removed because it was stolen, and would get a share of the DKEK again.
	isCoveredByAll := m.options.ReinstateAll && effect.Kind != MergeMemberRemoved
	effect.Reinstated = isCoveredByAll || m.reinstated[effect.Name] || m.reinstated[effect.Subject()]
	m.report(effect, source)
	return !effect.Reinstated
}

// summary counts the effects of each kind for the audit record, as in "client removed: 2, version added: 1".
func (r *MergeReport) summary() string {
	counts := map[string]int{}
	for _, effect := range r.Effects {
		if effect.Reinstated {
			counts["reinstated"]++
		} else {
			counts[string(effect.Kind)]++
		}
	}
	var parts []string
	for _, kind := range slices.Sorted(maps.Keys(counts)) {
		parts = append(parts, fmt.Sprintf("%s: %d", kind, counts[kind]))
	}
	return strings.Join(parts, ", ")
}
