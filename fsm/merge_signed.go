package fsm

import (
	"bytes"
	"cmp"
	"slices"
)

// This file merges the records that carry their own signatures: changes of the operators, rules, and rotations of
// node keys. A leader cannot forge them, so they cannot be reinstated.

// A chainLink is a signed request that claims a position in the chain of operator sets, or in that of a key's rules.
type chainLink struct {
	name      string // the key's name, or empty for the operators
	number    uint64
	request   *CeremonyRequest
	open      []byte // the encoding of request
	approvals []Approval
	source    *View  // nil if the link comes from the options
	length    uint64 // the highest number that the source has in this chain
}

// appendChainLink parses a signed request, and appends it to links.
func appendChainLink(links []chainLink, open []byte, approvals []Approval, source *View) ([]chainLink, *Error) {
	request, err := parseCeremonyRequest(open)
	if err != nil {
		return nil, err
	}
	link := chainLink{name: request.KeyName(), request: request, open: open, approvals: approvals, source: source}
	switch {
	case request.Kind == CeremonyOperatorChange:
		link.number = request.Govern.Number + 1
	case request.Rule != nil:
		link.number = request.Rule.Number + 1
	default:
		link.number = 1
	}
	return append(links, link), nil
}

// sortChainLinks sorts links by chain and number. Where sources disagree about a number, the link of the longest
// chain comes first.
func sortChainLinks(links []chainLink) {
	type chain struct {
		name   string
		source *View
	}
	lengths := map[chain]uint64{}
	for _, link := range links {
		lengths[chain{link.name, link.source}] = max(lengths[chain{link.name, link.source}], link.number)
	}
	for i, link := range links {
		links[i].length = lengths[chain{link.name, link.source}]
	}
	slices.SortStableFunc(links, func(a, b chainLink) int {
		return cmp.Or(
			cmp.Compare(a.name, b.name),
			cmp.Compare(a.number, b.number),
			cmp.Compare(b.length, a.length),
			bytes.Compare(a.open, b.open),
			slices.CompareFunc(a.approvals, b.approvals, func(a, b Approval) int {
				return bytes.Compare(a.Signature, b.Signature)
			}))
	})
}

// operatorLinks returns the operator changes of the options and the evidence, sorted.
func (m *merger) operatorLinks() (links []chainLink, err *Error) {
	for _, record := range m.options.Changes.Governs {
		if len(record.Open) == 0 {
			continue // the cluster's first set is not a change
		}
		if links, err = appendChainLink(links, record.Open, record.Approvals, nil); err != nil {
			return nil, err
		}
	}
	for _, state := range m.evidence {
		for record := range state.OperatorChanges(initialOperatorSet + 1) {
			if links, err = appendChainLink(links, record.Open, record.Approvals, state); err != nil {
				return nil, err
			}
		}
	}
	sortChainLinks(links)
	return links, nil
}

// mergeOperators extends the base's chain of operator sets by the longest signed chain. It never replaces a link of
// the base, whose rules were approved under it. A change that neither follows nor belongs to a fork is an error,
// because ignoring it could reinstate a removed operator.
func (m *merger) mergeOperators() *Error {
	links, err := m.operatorLinks()
	if err != nil {
		return err
	}
	hasForked := false
	for _, link := range links {
		effect := MergeEffect{Kind: MergeOperatorsForked, Name: formatInt(link.number)}
		if existing, ok := getRow[*OperatorSetRecord](&m.View, TableGoverns, uint64Key(link.number)); ok {
			if !bytes.Equal(existing.Open, link.open) {
				hasForked = true
				m.report(effect, link.source)
			}
			continue
		}
		if hasForked && link.request.Govern != m.cluster().Operators.Ref() {
			m.report(effect, link.source)
			continue
		}
		if err := m.replayOperatorChange(link.open, link.approvals); err != nil {
			return refuse(err.Code, "cannot merge operator set %d: %s", link.number, err.Message)
		}
		effect.Kind = MergeOperatorsChanged
		m.report(effect, link.source)
	}
	return nil
}

// ruleLinks returns the rules of the options and the evidence, sorted.
func (m *merger) ruleLinks() (links []chainLink, err *Error) {
	for _, record := range m.options.Rules {
		if links, err = appendChainLink(links, record.Open, record.Approvals, nil); err != nil {
			return nil, err
		}
	}
	for _, state := range m.evidence {
		for rowKey := range changedRowKeys(m.before, state, TableRules) {
			record, _ := getRow[*RuleRecord](state, TableRules, string(rowKey))
			if links, err = appendChainLink(links, record.Open, record.Approvals, state); err != nil {
				return nil, err
			}
		}
	}
	sortChainLinks(links)
	return links, nil
}

// mergeRules extends the chain of each key's rules by the longest signed chain, and returns the links that it could
// not add. Nobody can determine which rule should apply to the keys of those links, so the caller must disable them.
func (m *merger) mergeRules() (forks []chainLink, _ *Error) {
	links, err := m.ruleLinks()
	if err != nil {
		return nil, err
	}
	for _, link := range links {
		if existing, ok := getRow[*RuleRecord](&m.View, TableRules, ruleRowKey(link.name, link.number)); ok {
			if !bytes.Equal(existing.Open, link.open) {
				forks = append(forks, link)
			}
			continue
		}
		operators, ok := getRow[*OperatorSetRecord](&m.View, TableGoverns, uint64Key(link.request.Govern.Number))
		if !ok {
			forks = append(forks, link)
			continue
		}
		if err := m.verifyAndAppendRule(operators.Set, link.name, link.open, link.approvals); err != nil {
			forks = append(forks, link)
			continue
		}
		m.report(MergeEffect{Kind: MergeRuleChanged, Name: link.name}, link.source)
	}
	return forks, nil
}

// cancelDeletionsBeforeRules disables the pending versions of each key that the merge has given a rule. The rule may
// come from a node's pins, which do not show whether the deletion was cancelled, and its approvers never agreed to it.
func (m *merger) cancelDeletionsBeforeRules() {
	for rowKey := range changedRowKeys(m.before, &m.View, TableRules) {
		record, _ := getRow[*RuleRecord](&m.View, TableRules, string(rowKey))
		key, ok := m.Key(record.Name)
		if !ok || !m.Rule(record.Name).RequiresApproval() {
			continue
		}
		for version := range m.Versions(key.ID) {
			if version.State == Pending {
				updated := *version
				updated.disable()
				m.putRow(&updated)
				m.report(MergeEffect{
					Kind: MergeVersionRevived, Name: key.Name, Version: version.N,
					Detail: "its deletion is older than the key's approval rule",
				}, nil)
			}
		}
	}
}

// mergeRotations applies the signed rotations of node keys. A member may have rotated several times, and the
// rotations are in no useful order, so it repeats until none applies.
func (m *merger) mergeRotations() {
	rotations := slices.Clone(m.options.Changes.Rotations)
	for _, state := range m.evidence {
		rotations = append(rotations, SignedChangesOf(state).Rotations...)
	}
	slices.SortFunc(rotations, func(a, b Signed) int {
		return cmp.Or(bytes.Compare(a.Statement, b.Statement), bytes.Compare(a.Signature, b.Signature))
	})
	for progressed := true; progressed; {
		progressed = false
		for _, rotation := range rotations {
			replayed := m.tryReplayRotation(rotation)
			progressed = progressed || replayed
		}
	}
	for member := range m.Members() {
		if old, _ := m.before.Member(member.ID); old.Fingerprint != member.Fingerprint {
			m.report(MergeEffect{Kind: MergeMemberRotated, Name: member.Name}, nil)
		}
	}
}
