package missing

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// AdmitsMore reports whether a key with the client list current admits a caller whom the list restriction excludes.
// An empty list admits everybody.
func AdmitsMore[Client comparable](current, restriction []Client) bool {
	isExcluded := func(client Client) bool { return !slices.Contains(restriction, client) }
	return len(restriction) > 0 && (len(current) == 0 || slices.ContainsFunc(current, isExcluded))
}

// addKeyRestrictions reports the keys that src restricts to fewer clients, and the versions that it has withdrawn.
func (c *comparison) addKeyRestrictions(src source, k *keyComparison) {
	var restricted []*keySummary
	for key, own := range k.counterpart {
		if AdmitsMore(own.clients, key.clients) {
			restricted = append(restricted, key)
		}
	}
	slices.SortFunc(restricted, func(a, b *keySummary) int { return cmp.Compare(a.name, b.name) })
	for _, key := range restricted {
		c.addClientList(src, k.counterpart[key], key.clients)
	}

	slices.SortFunc(k.withdrawn, func(a, b withdrawnVersion) int {
		return cmp.Or(cmp.Compare(a.key.name, b.key.name), cmp.Compare(a.number, b.number))
	})
	for _, v := range k.withdrawn {
		c.addWithdrawnVersion(src, v)
	}
}

// addClientList reports that src restricts the state's key to the given clients.
func (c *comparison) addClientList(src source, key *keySummary, clients []dkek.Fingerprint) {
	// If the lists overlap, the command keeps only the common clients, so that it grants nothing.
	common := slices.DeleteFunc(slices.Clone(clients), func(client dkek.Fingerprint) bool {
		return !slices.Contains(key.clients, client)
	})
	if len(common) > 0 {
		clients = common
	}
	names := c.clientNames(clients)
	c.addChange(KeyAccess, "clients of "+key.name, src.name,
		fmt.Sprintf("key %s admits other clients, but was restricted to %s", key.name, strings.Join(names, ", ")),
		restrictCommand(key.name, names))
}

// clientNames returns the state's names of the given clients, and the fingerprints of those that it does not have.
func (c *comparison) clientNames(clients []dkek.Fingerprint) (names []string) {
	for _, fingerprint := range clients {
		name := fingerprint.String()
		if client, ok := c.state.View.Client(fingerprint); ok {
			name = client.Name
		}
		names = append(names, name)
	}
	return names
}

// restrictCommand returns the command that restricts a key to the named clients.
func restrictCommand(key string, clients []string) string {
	var flags []string
	for _, client := range clients {
		flags = append(flags, flag("--client", client))
	}
	return command("key set", []string{key}, append(flags, waitFlag)...)
}

// addWithdrawnVersion reports that src has disabled or deleted v.
func (c *comparison) addWithdrawnVersion(src source, v withdrawnVersion) {
	name := versionName(v.key.name, v.number)
	change := "deleted"
	if v.later == fsm.Disabled {
		change = "disabled"
	}
	c.addChange(Withdrawal, "version "+name, src.name,
		fmt.Sprintf("key version %s is %s, but was %s", name, v.state, change),
		withdrawCommands(src, name, v.state, v.later)...)
}

// withdrawCommands returns the command, if any, that takes a version from its current state to the one in src.
//
// A deletion is repeated only if src is later than the state. Otherwise the operators may have brought the version
// back on purpose, and a pasted command must not destroy it. Disabling it takes the access away too, and can be undone.
func withdrawCommands(src source, version string, current, inSource fsm.VersionState) []string {
	switch {
	case inSource > fsm.Disabled && src.isLater:
		return []string{command("key delete", []string{version}, waitFlag)}
	case inSource > fsm.Enabled && current == fsm.Enabled:
		return []string{command("key disable", []string{version})}
	}
	return nil
}

// compareRules reports the approval rules of src that the state's rules do not enforce.
func (c *comparison) compareRules(src source) {
	for record := range src.view.NewestRules() {
		own := c.state.View.Rule(record.Name)
		isEnforced := own.RequiresApproval() && enforces(own.Rule, record.Rule)
		if !record.RequiresApproval() || isEnforced || c.state.ReinstatesRule(record.Name) {
			continue
		}
		c.addRule(src, record.Name, record.Rule)
	}
}

// addRulesOfImportedKeys reports the keys that have no approval rule, although the same key has one in src. Unlike
// compareRules, it also applies to an unrelated cluster, whose key may have been imported under any name.
func (c *comparison) addRulesOfImportedKeys(src source, k *keyComparison) {
	ownNames := map[string]string{}
	for key, own := range k.counterpart {
		ownNames[key.name] = own.name
	}
	for record := range src.view.NewestRules() {
		name, isImported := ownNames[record.Name]
		if isImported && record.RequiresApproval() && !c.state.View.Rule(name).RequiresApproval() {
			c.addRule(src, name, record.Rule)
		}
	}
}

// addRule reports that src has the given rule for the state's key of this name.
func (c *comparison) addRule(src source, name string, rule fsm.KeyRule) {
	c.addChange(KeyAccess, "rule of "+name, src.name,
		fmt.Sprintf("key %s has a weaker approval rule or none, but required approval by %s", name, rule),
		ruleCommand(name, rule))
}

// ruleCommand returns the command that sets the approval rule of the named key.
func ruleCommand(key string, rule fsm.KeyRule) string {
	var approvers []string
	for _, approver := range slices.Concat(rule.Approvers, rule.Clients) {
		approvers = append(approvers, approver.Name)
	}
	slices.Sort(approvers)
	flags := []string{
		flag("--approvals", fmt.Sprint(rule.Approvals)), flag("--approvers", strings.Join(approvers, ",")),
	}
	if rule.ExcludesAsker {
		flags = append(flags, "--exclude-asker")
	}
	return command("key rule set", []string{key}, append(flags, waitFlag)...)
}

// enforces reports whether every set of approvals that satisfies rule also satisfies other.
func enforces(rule, other fsm.KeyRule) bool {
	permitted := fsm.OperatorSet{Operators: slices.Concat(other.Approvers, other.Clients)}
	for _, approver := range slices.Concat(rule.Approvers, rule.Clients) {
		if _, ok := permitted.Find(approver.Fingerprint()); !ok {
			return false
		}
	}
	return rule.Approvals >= other.Approvals && (rule.ExcludesAsker || !other.ExcludesAsker)
}
