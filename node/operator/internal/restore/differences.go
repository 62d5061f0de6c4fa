package restore

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// The kinds of difference between two states.
var (
	newClient         = listKind{heading: "a new client", grantsAccess: true, oneLineEach: true}
	changedClient     = listKind{heading: "a changed client", grantsAccess: true, oneLineEach: true}
	changedPolicy     = listKind{heading: "another policy", grantsAccess: true, oneLineEach: true}
	changedRules      = listKind{heading: "keys with another approval rule", grantsAccess: true}
	widenedKeys       = listKind{heading: "keys with more clients or operations", grantsAccess: true}
	enabledVersions   = listKind{heading: "versions that are enabled again", grantsAccess: true}
	replacedKeys      = listKind{heading: "versions with other key material", grantsAccess: true}
	liftedRevocations = listKind{heading: "CAs whose revoked certificates are valid again", grantsAccess: true}
	addedRevocations  = listKind{heading: "CAs with further revocations"}
	deletedVersions   = listKind{heading: "deleted or destroyed versions", isWarning: true}
	missingVersions   = listKind{heading: "missing versions", isWarning: true}
	newKeys           = listKind{heading: "new keys"}
	newVersions       = listKind{heading: "new versions"}
	stoppedVersions   = listKind{heading: "disabled versions"}
	changedKeys       = listKind{heading: "keys with other settings, blobs or certificates"}
	removedClients    = listKind{heading: "removed clients"}
	changedRecords    = listKind{heading: "other changed records"}
)

// compareStates lists how after differs from before.
func compareStates(before, after *fsm.View) *lists {
	l := &lists{}
	for c := range after.Clients() {
		if previous, ok := before.Client(c.Fingerprint); !ok {
			l.add(newClient, describeClient(c))
		} else if !bytes.Equal(previous.Encode(), c.Encode()) {
			l.add(changedClient, describeClient(c)+"; previously "+describeClient(previous))
		}
	}
	for c := range before.Clients() {
		if _, ok := after.Client(c.Fingerprint); !ok {
			l.add(removedClients, c.Name)
		}
	}

	for key := range after.Keys("" /* prefix */, "" /* after */) {
		if previous, ok := before.Key(key.Name); ok {
			l.compareKeys(before, after, previous, key)
		} else {
			l.add(newKeys, key.Name)
		}
	}
	for key := range before.Keys("" /* prefix */, "" /* after */) {
		current, hasKey := after.Key(key.Name)
		for version := range before.Versions(key.ID) {
			if !hasKey || !hasVersion(after, current.ID, version.N) {
				l.add(missingVersions, versionName(key, version))
			}
		}
	}
	l.compareRules(before, after)
	l.compareRecords(before, after)
	return l
}

func hasVersion(view *fsm.View, id fsm.KeyID, n uint64) bool {
	_, ok := view.Version(id, n)
	return ok
}

func versionName(key *fsm.Key, version *fsm.Version) string {
	return fmt.Sprintf("%s@%d", key.Name, version.N)
}

// compareKeys compares previous, a key in before, with the key of the same name in after.
func (l *lists) compareKeys(before, after *fsm.View, previous, key *fsm.Key) {
	if isWider(key, previous) {
		l.add(widenedKeys, key.Name)
	}

	if hasOtherRevocation(before, previous, after, key) {
		l.add(liftedRevocations, key.Name)
	}
	if hasOtherRevocation(after, key, before, previous) {
		l.add(addedRevocations, key.Name)
	}

	settings := *key
	settings.Newest = previous.Newest // new versions are listed separately
	hasSameSchedule := rotationInterval(before, previous) == rotationInterval(after, key)
	isChanged := !hasSameSchedule || !reflect.DeepEqual(&settings, previous) ||
		!hasSameCARecords(before, previous, after, key)
	for version := range after.Versions(key.ID) {
		old, ok := before.Version(previous.ID, version.N)
		switch {
		case !ok:
			l.add(newVersions, versionName(key, version))
		case version.State.Live() && old.State.Live() && version.Material.Fingerprint() != old.Material.Fingerprint():
			l.add(replacedKeys, versionName(key, version))
		case version.State == old.State:
			hasSameChain := reflect.DeepEqual(before.Chain(previous.ID, old.N), after.Chain(key.ID, version.N))
			isChanged = isChanged || !hasSameChain || !reflect.DeepEqual(old, version)
		case version.State == fsm.Enabled:
			l.add(enabledVersions, versionName(key, version))
		case version.State == fsm.Disabled:
			l.add(stoppedVersions, versionName(key, version))
		default:
			l.add(deletedVersions, versionName(key, version))
		}
	}
	if isChanged {
		l.add(changedKeys, key.Name)
	}
}

// hasOtherRevocation reports whether key has a revocation in view that its counterpart does not have, or has only as a
// hold, in other.
func hasOtherRevocation(view *fsm.View, key *fsm.Key, other *fsm.View, counterpart *fsm.Key) bool {
	for r := range view.Revocations(key.ID, "" /* start */) {
		if found, ok := other.Revocation(counterpart.ID, r.Entry.Serial); !ok || (found.Entry.Hold && !r.Entry.Hold) {
			return true
		}
	}
	return false
}

// hasSameCARecords reports whether previous, a key in before, has the same records as key has in after.
func hasSameCARecords(before *fsm.View, previous *fsm.Key, after *fsm.View, key *fsm.Key) bool {
	records := func(view *fsm.View, id fsm.KeyID) []any {
		return []any{
			view.CA(id), slices.Collect(view.LastCRLs(id)), slices.Collect(view.Revocations(id, "" /* start */)),
			slices.Collect(view.IssuedCertificates(id, "" /* start */)),
		}
	}
	hasNoCA := before.Count(fsm.TableCAs)+after.Count(fsm.TableCAs) == 0
	return hasNoCA || reflect.DeepEqual(records(before, previous.ID), records(after, key.ID))
}

// isWider reports whether key admits a client or an operation that previous does not.
func isWider(key, previous *fsm.Key) bool {
	if key.Usage&^previous.Usage != 0 || (key.Legacy && !previous.Legacy) {
		return true
	}
	if key.Policy.RestrictedBy(previous.Policy.KeyOptions) != key.Policy.KeyOptions {
		return true
	}
	if len(previous.Policy.Clients) == 0 { // an empty list admits everybody
		return false
	}
	isNew := func(client dkek.Fingerprint) bool { return !slices.Contains(previous.Policy.Clients, client) }
	return len(key.Policy.Clients) == 0 || slices.ContainsFunc(key.Policy.Clients, isNew)
}

// rotationInterval returns the interval of the key's rotation schedule, or 0 if it has none.
func rotationInterval(view *fsm.View, key *fsm.Key) int64 {
	if schedule, ok := view.Schedule(key.ID); ok {
		return schedule.Every
	}
	return 0
}

func (l *lists) compareRules(before, after *fsm.View) {
	for record := range after.NewestRules() {
		if previous := before.Rule(record.Name); previous == nil || !wire.SameRule(previous.Rule, record.Rule) {
			l.add(changedRules, fmt.Sprintf("%s (%s)", record.Name, describeRule(record.Rule)))
		}
	}
	for record := range before.NewestRules() {
		if after.Rule(record.Name) == nil {
			l.add(changedRules, record.Name+" (no rule)")
		}
	}
}

func (l *lists) comparePolicies(before, after fsm.Policy) {
	if !reflect.DeepEqual(before, after) {
		l.add(changedPolicy, describe.Policy(apiform.Policy(after)))
	}
}

// compareRecords compares what belongs to neither a client nor a key.
func (l *lists) compareRecords(before, after *fsm.View) {
	previous, _ := before.Cluster()
	cluster, _ := after.Cluster()
	l.comparePolicies(previous.Policy, cluster.Policy)
	for _, records := range []struct {
		name string
		of   func(*fsm.View) any
	}{
		{"members", func(v *fsm.View) any { return memberEndpoints(v) }},
		{"removed members", func(v *fsm.View) any { return v.RemovedNodeKeys() }},
		{"removed clients", func(v *fsm.View) any { return v.RemovedClients() }},
		{"former devices", func(v *fsm.View) any { return slices.Collect(v.FormerDevices()) }},
		{"escrows", func(v *fsm.View) any { return v.DKEKFiles() }},
		{"DKEK shares", func(v *fsm.View) any { return slices.Collect(v.Sharings()) }},
		{"the cluster's settings", func(v *fsm.View) any {
			row, _ := v.Cluster()
			return row
		}},
	} {
		if !reflect.DeepEqual(records.of(before), records.of(after)) {
			l.add(changedRecords, records.name)
		}
	}
}

func memberEndpoints(view *fsm.View) (endpoints []any) {
	for m := range view.Members() {
		endpoints = append(endpoints, endpointOf(m))
	}
	return endpoints
}

// listAccess lists everything in view that decides who can use a key.
func listAccess(view *fsm.View) *lists {
	l := &lists{}
	cluster, _ := view.Cluster()
	l.add(listKind{heading: "policy", oneLineEach: true}, describe.Policy(apiform.Policy(cluster.Policy)))
	for c := range view.Clients() {
		l.add(listKind{heading: "client", grantsAccess: true, oneLineEach: true}, describeClient(c))
	}
	for key := range view.Keys("" /* prefix */, "" /* after */) {
		if record := view.Rule(key.Name); record != nil && record.Rule.Approvals > 0 {
			l.add(listKind{heading: "keys that require " + describeRule(record.Rule), grantsAccess: true}, key.Name)
		} else if !view.KeyDeleted(key) {
			l.add(listKind{heading: "keys without an approval rule", isWarning: true}, key.Name)
		}
	}
	return l
}

// describeClient returns a client's identity and all its permissions.
func describeClient(row *fsm.Client) string {
	c := apiform.Client(row)
	parts := []string{fmt.Sprintf("%s, %s with fingerprint %s", c.Name, c.Role, c.Fingerprint)}
	if row.Role == fsm.RoleUser {
		parts = append(parts, "may "+describe.JoinVerbs(c.Verbs)+" on "+describe.Prefixes(c.Prefixes))
	}
	if c.EndsAt != nil {
		parts = append(parts, "until "+words.Time(time.UnixMilli(row.Ends)))
	}
	for _, limit := range c.Limits {
		parts = append(parts, "limit "+wire.FormatLimit(limit))
	}
	if c.Login != nil {
		for _, field := range describe.Login(c.Login) {
			parts = append(parts, field[0]+" "+field[1])
		}
	}
	return strings.Join(parts, ", ")
}

func describeRule(rule fsm.KeyRule) string {
	if rule.Approvals == 0 {
		return "no rule"
	}
	approvers := slices.Concat(rule.Approvers, rule.Clients)
	text := words.Count(rule.Approvals, "approval") + " of " + describeOperators(approvers)
	if rule.ExcludesAsker {
		text += ", without the requester"
	}
	return text
}

func describeOperators(operators []fsm.Operator) string {
	return wire.JoinFunc(operators, func(o fsm.Operator) string {
		return o.Name + " " + words.ShortID(o.Fingerprint().String())
	})
}
