package missing

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// AdmitsMore reports whether a key with the client list current admits a caller whom the list restriction excludes.
// An empty list admits everybody.
func AdmitsMore[Client comparable](current, restriction []Client) bool {
	isExcluded := func(client Client) bool { return !slices.Contains(restriction, client) }
	return len(restriction) > 0 && (len(current) == 0 || slices.ContainsFunc(current, isExcluded))
}

func byName(a, b *keySummary) int { return cmp.Compare(a.name, b.name) }

// addKeyRestrictions reports the keys that src restricts to fewer clients, and the versions that it has withdrawn.
func (c *comparison) addKeyRestrictions(src source, k *keyComparison) {
	var restricted []*keySummary
	for key, own := range k.counterpart {
		if AdmitsMore(own.clients, key.clients) {
			restricted = append(restricted, key)
		}
	}
	slices.SortFunc(restricted, byName)
	for _, key := range restricted {
		key.isRestricted = c.addClientList(src, k.counterpart[key], key.clients)
	}

	slices.SortFunc(k.withdrawn, func(a, b withdrawnVersion) int {
		return cmp.Or(cmp.Compare(a.key.name, b.key.name), cmp.Compare(a.number, b.number))
	})
	for _, v := range k.withdrawn {
		c.addWithdrawnVersion(src, v)
	}
}

// addClientList reports that src restricts the state's key to the given clients. It returns true if a command does so.
//
// The command keeps only the clients that the key already admits, so that it grants nothing. If there are none, the
// key is disabled instead, because an empty list would admit everybody.
func (c *comparison) addClientList(src source, key *keySummary, clients []dkek.Fingerprint) bool {
	text := fmt.Sprintf("key %s admits other clients, but was restricted to %s %v",
		key.name, c.clientNames(clients), src)
	subject, omitted := "clients of "+key.name, c.state.OmittedVersions[key.name]
	isOmitted := omitted != nil && len(omitted) == key.live
	if names := c.remainingClients(clients, key.clients); names != nil && !isOmitted {
		return c.addChange(KeyAccess, subject, src, text, restrictCommand(key.name, names)) && src.isLatest()
	}
	var commands []string
	remains := func(number uint64) bool { return !slices.Contains(omitted, number) }
	if src.isLatest() && slices.ContainsFunc(key.enabled, remains) {
		text += "; none of those can use it now, so disable it until you have chosen its clients with nodectl key set"
		commands = append(commands, command("key disable", []string{key.name}))
	}
	c.addChange(KeyAccess, subject, src, text, commands...)
	return false
}

// remainingClients returns the names of those in a key's list of clients that the cluster will have, and that the list
// current admits too.
func (c *comparison) remainingClients(clients, current []dkek.Fingerprint) (names []string) {
	for _, client := range clients {
		_, remains := c.operators.Find(client)
		if member, ok := c.state.View.MemberByFingerprint(client); ok {
			remains = c.keepsMember(member)
		} else if row, ok := c.state.View.Client(client); ok && !c.absent[client] {
			remains = row.Role == fsm.RoleUser && row.Auth != fsm.AuthLogin
		}
		if remains && (len(current) == 0 || slices.Contains(current, client)) {
			names = append(names, c.clientName(client))
		}
	}
	return names
}

// clientNames lists the first of clients, for a description.
func (c *comparison) clientNames(clients []dkek.Fingerprint) string {
	var names []string
	for _, client := range clients {
		names = append(names, c.clientName(client))
	}
	return joinFirst(names)
}

// clientName returns the name of a client that the cluster will have, and otherwise the fingerprint.
func (c *comparison) clientName(fingerprint dkek.Fingerprint) string {
	if client, ok := c.state.View.Client(fingerprint); ok && !c.absent[fingerprint] {
		return client.Name
	}
	return fingerprint.String()
}

// restrictCommand returns the command that restricts a key to the named clients.
func restrictCommand(key string, clients []string) string {
	var flags []string
	for _, client := range clients {
		flags = append(flags, flag("--client", client))
	}
	return command("key set", []string{key}, flags...)
}

// addWithdrawnVersion reports that src has disabled or deleted v. A deleted version is only disabled, which can be
// undone: applications may use it between the repair and the command.
func (c *comparison) addWithdrawnVersion(src source, v withdrawnVersion) {
	name := versionName(v.key.name, v.number)
	text := fmt.Sprintf("key version %s is %s, but was disabled %v", name, v.state, src)
	if v.later != fsm.Disabled {
		text = fmt.Sprintf("key version %s is %s, but was deleted %v; before you delete it again, "+
			"rewrap any data that was encrypted under it after the repair", name, v.state, src)
	}
	var commands []string
	if v.state == fsm.Enabled && !slices.Contains(c.state.OmittedVersions[v.key.name], v.number) {
		commands = append(commands, command("key disable", []string{name}))
		if v.later != fsm.Disabled && v.number == slices.Max(v.key.enabled) {
			text += "; unless a newer version returns, the key then works only after nodectl key rotate"
		}
	}
	c.addChange(Withdrawal, "version "+name, src, text, commands...)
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
	text := fmt.Sprintf("key %s has a weaker approval rule or none, but required approval by %s %v", name, rule, src)
	remaining, current := c.withRemainingApprovers(rule), c.state.View.Rule(name)
	canSet := c.canApprove(remaining)
	if current.RequiresApproval() { // the change must weaken nothing, and the current approvers must approve it
		canSet = canSet && enforces(remaining, current.Rule) && c.canApprove(c.withRemainingApprovers(current.Rule))
	}
	if canSet {
		c.addChange(KeyAccess, "rule of "+name, src, text, ruleCommand(name, remaining))
	} else {
		c.addChange(KeyAccess, "rule of "+name, src, text+"; choose its approvers with nodectl key rule set")
	}
}

// withRemainingApprovers returns rule with only the approvers that the cluster will have, under their names there.
func (c *comparison) withRemainingApprovers(rule fsm.KeyRule) fsm.KeyRule {
	remaining := fsm.KeyRule{Approvals: rule.Approvals, ExcludesAsker: rule.ExcludesAsker}
	for _, approver := range c.state.View.ApproversAt(rule, c.operators, time.Now().UnixMilli()) {
		if operator, ok := c.operators.Find(approver.Fingerprint()); ok {
			remaining.Approvers = append(remaining.Approvers, operator)
		} else if !c.absent[approver.Fingerprint()] {
			approver.Name = c.clientName(approver.Fingerprint())
			remaining.Clients = append(remaining.Clients, approver)
		}
	}
	return remaining
}

func (c *comparison) canApprove(rule fsm.KeyRule) bool {
	return rule.Spare(rule.Named(), c.operators) >= 0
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
	return command("key rule set", []string{key}, flags...)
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
